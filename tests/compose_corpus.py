#!/usr/bin/env python3
"""Compares `skep stack config` with Docker Compose on a corpus of projects.

usage: SKEP=path/to/skep tests/compose_corpus.py CORPUS

CORPUS has one directory for each project. Its expected.json is the output of
`docker compose config --format json --no-path-resolution` in an empty environment. The JSON must be
equal, and skep's YAML output must load again to the same project. Nothing is deployed.
"""

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

ABSENT = "(absent)"


def config(skep: str, project: Path, *flags: str, stdin: str = "") -> str:
    """Returns the output of `skep stack config` in the project's directory."""
    command = [skep, "stack", "config", *flags]
    return subprocess.run(
        command, cwd=project, env={}, input=stdin, capture_output=True, encoding="utf-8", check=True
    ).stdout


def differences(path: str, expected: object, actual: object) -> Iterator[str]:
    """Describes each key whose value or type differs."""
    if isinstance(expected, dict) and isinstance(actual, dict):
        for key in sorted(expected.keys() | actual.keys()):
            left, right = expected.get(key, ABSENT), actual.get(key, ABSENT)
            yield from differences(f"{path}.{key}", left, right)
    elif isinstance(expected, list) and isinstance(actual, list) and len(expected) == len(actual):
        for index, (left, right) in enumerate(zip(expected, actual)):
            yield from differences(f"{path}[{index}]", left, right)
    elif type(expected) is not type(actual) or expected != actual:
        yield f"{path}: expected {expected!r}, got {actual!r}"


def problems(skep: str, project: Path) -> list[str]:
    """Lists what is wrong with skep's output for one project."""
    expected = json.loads((project / "expected.json").read_text(encoding="utf-8"))
    try:
        actual = json.loads(config(skep, project, "--format", "json"))
        found = list(differences("", expected, actual))
        printed = config(skep, project)
        if config(skep, project, "-c", "-", stdin=printed) != printed:
            found.append("the YAML output loads to a different project")
    except subprocess.CalledProcessError as error:
        return [str(error.stderr).strip()]
    return found


def main() -> int:
    """Prints the differences and a summary, and fails if there are any."""
    skep = shutil.which(os.environ.get("SKEP", "skep"))
    if len(sys.argv) != 2 or skep is None:
        sys.exit(__doc__)
    projects = sorted(path.parent for path in Path(sys.argv[1]).glob("*/expected.json"))
    if not projects:
        sys.exit(f"{sys.argv[1]} has no directory with an expected.json")
    equal = 0
    for project in projects:
        found = problems(os.path.abspath(skep), project)
        equal += not found
        for problem in found:
            print(f"{project.name}: {problem}")
    print(f"{equal} of {len(projects)} projects are equal")
    return 0 if equal == len(projects) else 1


if __name__ == "__main__":
    sys.exit(main())
