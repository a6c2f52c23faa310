"""What rows came to, as lines, JSON and rows of a table in the documents. No script of its own."""

import datetime
import json
import os
import re
import subprocess

import report
from cluster import Failure
from faultlib import Result, middle
from faultlib.variants import DEFAULT

FORMAT = "quorate-faults-1"
SECTION = "faults"
HEAD = ["row", "fault", "count", "operations checked", "unavailable s", "result", "build"]


def about(options):
    """With what a run was made."""
    version = subprocess.run([options.quorate, "--version"], capture_output=True, text=True, timeout=30).stdout.strip()
    return {
        "format": FORMAT, "date": datetime.date.today().isoformat(), "seed": options.seed, "version": version,
        "build": options.build or ("another binary" if options.binary_given else report.commit()), "command": report.command_line(), "cores": os.cpu_count(), "kernel": os.uname().release,
        "shared": options.shared, "short": options.short,
    }


def save(file, options, results):
    file.write_text(json.dumps(about(options) | {"rows": [result.to_json() for result in results]}, indent=1))


def load(file):
    try:
        data = json.loads(file.read_text())
    except (OSError, ValueError) as error:
        raise Failure(f"{file} can't be read: {error}")
    if data.get("format") != FORMAT:
        raise Failure(f"{file} is no result of this script (format {data.get('format')}, it must be {FORMAT})")
    return data


def added(runs):
    """Rows of several runs, those of one row as one."""
    rows = {}
    for run in runs:
        for data in run["rows"]:
            result = Result.from_json(data)
            if result.id in rows and result.verdict != "skipped" and rows[result.id].verdict != "skipped":
                rows[result.id].add(result)
            elif result.id not in rows or rows[result.id].verdict == "skipped":
                rows[result.id] = result
    return list(rows.values())


def counts(result):
    return ", ".join(f"{name.replace('_', ' ')} {count:,}" for name, count in result.counts.items() if count)


def verdict(result):
    if result.verdict == "skipped":
        return f"skipped: {result.problem}"
    if result.verdict == "failed":
        return f"**failed**: {result.problem}"
    word = "passed" if result.trials >= result.goal else f"passed, of {result.goal:,} planned"
    return f"**partly**: {word}; skipped: {'; '.join(result.skipped)}" if result.skipped else word


def seconds(values):
    return f"{middle(values):.1f}, at most {max(values):.1f}" if values else "–"


def line(result):
    if result.verdict == "skipped":
        return f"skipped: {result.problem}"
    return (f"{verdict(result)}; {result.trials:,} {result.unit} ({counts(result)}) in {result.seconds:.0f} s; {result.operations:,} operations, "
            f"{result.unknown:,} unknown; away s {seconds(result.away_seconds)}; ready s {seconds(result.ready_seconds)}"
            + "".join(f"\n      {note}" for note in result.notes))


def cell(text):
    return re.sub(r"\s+", " ", text).replace("|", "\\|")


def cells(result, runs):
    often = f"{result.trials:,} {result.unit}" if result.verdict != "skipped" else "–"
    often += f" ({', '.join(result.variants)})" if result.variants != [DEFAULT] else ""
    judged = f"{result.operations:,}" if result.histories else "–"
    mine = [run for run in runs if "rows" not in run or any(row["id"] == result.id and row["verdict"] == result.verdict for row in run["rows"])]
    builds = ", ".join(dict.fromkeys(str(run["build"]) for run in mine))
    return [cell(text) for text in (result.id, result.fault, often, judged, seconds(result.away_seconds), verdict(result), builds)]


def text(results, runs):
    return report.table(HEAD, [cells(result, runs) for result in results])


def into(document, results, runs):
    """Rows into the table of a document, in the place of those of the same name."""
    whole = document.read_text() if document.exists() else ""
    found = re.search(rf"<!-- {SECTION}: begin.*?<!-- {SECTION}: end -->", whole, re.S)
    rows = {match[1]: match[0] for match in re.finditer(r"^\| ([A-Z]\d+) \|.*$", found[0] if found else "", re.M)}
    # The manual describes the present, so it has no column for the build.
    rows |= {result.id: "| " + " | ".join(cells(result, runs)[:-1]) + " |" for result in results}
    lines = [report.table(HEAD[:-1], []), *(rows[name] for name in sorted(rows, key=order))]
    report.write_section(document, SECTION, "\n".join(lines))


def order(name):
    return "NPDKCMRWL".index(name[0]), int(name[1:])


def show_rows(rows):
    for row in rows:
        print(f"{row.id}  {row.fault}")
        print(f"    --short: {row.short[0]} {row.unit} or {row.short[1]} s; --long: {row.long[0]} or {row.long[1]} s")
