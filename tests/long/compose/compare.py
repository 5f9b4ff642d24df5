"""Compares the values that tests/long/compose/run.sh recorded.   usage: compare.py RESULTS GROUP…"""

import sys
from pathlib import Path

HERE = Path(__file__).resolve().parent
MANUAL = HERE.parents[2] / "src/docs/reference/compose.md"
HEADING = "\n## Differences from Docker Compose\n"


def read_table(path):
    lines = path.read_text(errors="backslashreplace").split("\n")
    rows = [line.split("\t") for line in lines if line and not line.startswith("#")]
    for row in rows:
        if len(row) != 3:
            sys.exit(f"{path}: expected three tab-separated columns: {row}")
    return rows


def documented_rows():
    section = MANUAL.read_text().partition(HEADING)[2].partition("\n## ")[0]
    return {line.split("|")[1].strip() for line in section.splitlines() if line.startswith("|")} - {""}


def read_values(results, groups, side, problems):
    values = {}
    for group in groups:
        path = results / f"{group}.{side}.tsv"
        rows = read_table(path) if path.exists() else []
        if not rows or rows[-1][0] != "complete":
            problems.append(f"{group} ended early on {side}")
        for kind, case, value in rows:
            if kind == "error":
                problems.append(f"{case} on {side}: {value}")
            elif case in values:
                problems.append(f"two cases are named {case}")
            elif kind == "value":
                values[case] = value
    return values


def main(results, groups):
    problems = []
    docker = read_values(results, groups, "docker", problems)
    skep = read_values(results, groups, "skep", problems)
    documented = documented_rows()
    accepted = {}
    for case, value, row in read_table(HERE / "accepted.tsv"):
        accepted[case] = value
        group = case.partition(".")[0]
        if row not in documented:
            problems.append(f"{case}: the table in {MANUAL.name} has no row '{row}'")
        if case not in docker and (group in groups or not (HERE / f"groups/{group}.sh").exists()):
            problems.append(f"{case} is in accepted.tsv, but no such case ran")

    equal = different = 0
    cases = {**docker, **skep}
    for case in cases:
        expected, actual = docker.get(case), skep.get(case)
        both = f"\n    docker: {expected}\n    skep:   {actual}"
        if expected == actual:
            equal += 1
            if case in accepted:
                problems.append(f"{case} no longer differs; remove it from accepted.tsv and the manual")
        elif case not in accepted:
            problems.append(f"{case} differs{both}")
        elif actual != accepted[case]:
            problems.append(f"{case} differs from its accepted value '{accepted[case]}'{both}")
        else:
            different += 1
            print(f"accepted: {case}{both}")
    for problem in problems:
        print(f"FAILED: {problem}")
    print(f"{len(cases)} cases: {equal} equal, {different} accepted differences, {len(problems)} problems")
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1]), sys.argv[2:]))
