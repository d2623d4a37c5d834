"""Print the dependencies of `outbox-pipeline[binary]` and of the extras that the arguments name.

pip cannot check hashes while it installs a folder.
"""

import sys
import tomllib
from pathlib import Path

project = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text("utf-8"))["project"]
extras = [one for name in ("binary", *sys.argv[1:]) for one in project["optional-dependencies"][name]]
print(*project["dependencies"], *extras, sep="\n")
