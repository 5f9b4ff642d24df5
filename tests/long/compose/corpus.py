#!/usr/bin/env python3
"""Compares `skep stack config` with Docker Compose on a corpus of projects.

usage: SKEP=path/to/skep [SKEP_HOST=unix:///PATH] tests/long/compose/corpus.py CORPUS

CORPUS has one directory for each project. Its expected.json is the output of
`docker compose config --format json --no-path-resolution` in an empty environment. The JSON must be
equal, and skep's YAML output must load again to the same project. Nothing is deployed.

With SKEP_HOST, the socket of an empty cluster, it also counts the projects that pass
`stack deploy --dry-run` apart from their missing external objects, and why the others do not.
"""

import json
import os
import re
import shutil
import subprocess
import sys
from collections import Counter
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


def obstacles(skep: str, host: str, project: Path) -> set[str]:
    """Returns the errors of a dry run, without locations and names."""
    command = [skep, "-H", host, "stack", "deploy", "--dry-run", "--resolve-image", "never", "app"]
    run = subprocess.run(
        command, cwd=project, env={"HOME": "/root"}, capture_output=True, encoding="utf-8", check=False
    )
    errors = [line for line in run.stderr.splitlines() if not line.startswith("WARNING: ")]
    if run.returncode != 0 and not errors:
        return {f"exit status {run.returncode}"}
    causes = (line.split(": ", 2)[-1] for line in errors if "the external " not in line)
    return {re.sub(r'"[^"]*"', "NAME", cause).split(": ")[0] for cause in causes}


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
    if host := os.environ.get("SKEP_HOST"):
        refused = [obstacles(os.path.abspath(skep), host, project) for project in projects]
        print(f"{refused.count(set())} of {len(projects)} projects are deployable")
        for cause, count in Counter(cause for causes in refused for cause in causes).most_common():
            print(f"{count:4} {cause}")
    return 0 if equal == len(projects) else 1


if __name__ == "__main__":
    sys.exit(main())
