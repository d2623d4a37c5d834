"""Append to each image in Compose files and Dockerfiles the digest that its registry has for its tag."""

from __future__ import annotations

import functools
import json
import re
import subprocess
import sys
from collections.abc import Callable, Sequence
from pathlib import Path

# Our own image is built, not pulled.
IMAGE = re.compile(r"^(FROM | +image: )(?!outbox-pipeline:)([^\s@]+)(@sha256:\w+)?", re.M)
REGISTRY_SECONDS = 60


def pinned(text: str, digest_of: Callable[[str], str]) -> str:
    """Return the text with a digest behind the tag of each image, in place of any earlier one."""
    return IMAGE.sub(lambda found: f"{found[1]}{found[2]}@{digest_of(found[2])}", text)


@functools.cache
def registry_digest(image: str) -> str:
    """Ask the registry for the digest that covers all platforms of an image. Exits if that fails."""
    command = ["docker", "buildx", "imagetools", "inspect", image, "--format", "{{json .Manifest}}"]
    try:
        done = subprocess.run(command, capture_output=True, text=True, timeout=REGISTRY_SECONDS, check=False)
        if done.returncode == 0:
            return str(json.loads(done.stdout)["digest"])
        problem = done.stderr.strip().partition("\n")[0]
    except (OSError, subprocess.TimeoutExpired) as error:
        problem = str(error)
    sys.exit(f"pin-images: no digest for {image}: {problem}; run it where docker buildx reaches the registry")


def main(names: Sequence[str]) -> None:
    """Rewrite the files; none of them if a digest is missing."""
    texts = {name: pinned(Path(name).read_text("utf-8"), registry_digest) for name in names}
    for name, text in texts.items():
        Path(name).write_text(text, "utf-8")
        print(f"pin-images: wrote {name}")


if __name__ == "__main__":
    main(sys.argv[1:])
