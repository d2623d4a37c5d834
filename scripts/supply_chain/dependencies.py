"""Print the dependencies of `outbox-pipeline[binary]`. pip cannot check hashes while it installs a folder."""

import tomllib
from pathlib import Path

project = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text("utf-8"))["project"]
print(*project["dependencies"], *project["optional-dependencies"]["binary"], sep="\n")
