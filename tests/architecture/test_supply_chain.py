"""Everything that is installed has a version and a hash, and every image can be pinned."""

from __future__ import annotations

import re
import subprocess
import tomllib
from pathlib import Path
from zipfile import ZipFile

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from supply_chain.image_digests import pinned

ROOT = Path(__file__).parents[2]
PINS = (ROOT / "constraints.txt").read_text("utf-8").splitlines()[1:]


def test_every_pinned_python_dependency_has_a_hash_in_the_constraints_file() -> None:
    hashed = (ROOT / "constraints-hashed.txt").read_text("utf-8")
    assert re.findall(r"^(\w.*) \\\n +--hash=sha256:\w{64}", hashed, re.M) == PINS, "run make lock"


def test_every_dependency_is_pinned() -> None:
    file = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))
    lists = [file["project"]["dependencies"], file["build-system"]["requires"]]
    lists += [*file["project"]["optional-dependencies"].values(), *file["dependency-groups"].values()]
    wanted = {Requirement(one).name for each in lists for one in each if isinstance(one, str)}
    assert set(map(canonicalize_name, wanted)) <= {Requirement(pin).name for pin in PINS}, "run make lock"


def test_installing_a_pinned_package_with_a_wrong_hash_fails(tmp_path: Path) -> None:
    version = next(pin for pin in PINS if pin.startswith("mdurl==")).partition("==")[2]
    with ZipFile(tmp_path / f"mdurl-{version}-py3-none-any.whl", "w") as wheel:
        wheel.writestr("mdurl.py", "")
    options = ["--dry-run", "--ignore-installed", "--no-index", f"--find-links={tmp_path}"]
    command = [str(ROOT / "scripts" / "install-pinned"), ".venv", *options, "mdurl"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (done.returncode, "DO NOT MATCH THE HASHES" in done.stderr) == (1, True), done.stderr


def test_pinning_images_twice_leaves_each_pulled_image_with_one_digest() -> None:
    text = "".join((ROOT / name).read_text("utf-8") for name in ("compose.yaml", "Dockerfile"))
    twice = pinned(pinned(text, lambda image: "sha256:old"), lambda image: "sha256:new")
    images = re.findall(r"(?:^FROM|\bimage:) (\S+)", twice, re.M)
    others = [image for image in images if not re.fullmatch(r"[^@]+:[^@]+@sha256:new", image)]
    assert [image.partition(":")[0] for image in others] == ["outbox-pipeline"]
