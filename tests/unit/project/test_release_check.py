"""scripts/release-check: what its parts cover, what its records keep, and how its lanes run."""

import subprocess
import sys
import threading
import time
from dataclasses import replace
from pathlib import Path

import pytest

from scripts.lib.release.__main__ import report, sync
from scripts.lib.release.parts import LEFT_TO_CI, PARTS, PRODUCT, Lane, Part
from scripts.lib.release.progress import DIRECTORY, Progress
from scripts.lib.release.runner import Runner
from tests.harness.results import ROOT, Result, current_commit

COMMIT = "0123456789ab"
PART = Part("sample", ("code",), short_set="short")


def tracked(*pathspecs: str) -> set[str]:
    if not current_commit():
        pytest.skip("this clone lacks the history")
    return set(subprocess.check_output(["git", "ls-files", "--", *pathspecs], cwd=ROOT, text=True).splitlines())


def test_every_pathspec_matches_a_file() -> None:
    pathspecs = {*LEFT_TO_CI, *(pathspec for part in PARTS.values() for pathspec in part.covers)}
    assert [pathspec for pathspec in sorted(pathspecs) if not tracked(pathspec.removeprefix(":!"))] == []


def test_every_product_file_is_covered_by_a_part_about_it_or_left_to_ci() -> None:
    covered = tracked(*(pathspec for part in PARTS.values() if part.covers != PRODUCT for pathspec in part.covers))
    assert tracked(*PRODUCT, ":!*.md") - covered - tracked(*LEFT_TO_CI) == set()
    assert tracked(*LEFT_TO_CI) & covered == set()


def test_every_record_has_a_part_and_every_lab_part_a_short_set() -> None:
    assert {path.stem for path in (ROOT / DIRECTORY).glob("*.jsonl")} == set(PARTS)
    for name, part in PARTS.items():
        if part.lane == "lab" or part.short_set:
            assert any(map(part.is_in_short_set, Progress(name, part).results)), name


def test_every_check_script_is_run() -> None:
    commands = [line for part in PARTS.values() for line in (*part.commands, *part.runner)]
    run = {line.split()[0] for line in commands}
    assert tracked("scripts/checks") - run == {"scripts/checks/coverage"}  # It measures, but cannot fail a release.


@pytest.fixture
def repository(tmp_path: Path) -> Path:
    (tmp_path / "tests").mkdir()
    (tmp_path / "node").mkdir()
    for name in ("code", "node/other.py", "node/DESIGN.md", "manual", "tests/a.py", "tests/b.py"):
        (tmp_path / name).touch()
    commands = "git init -q && git add . && git -c user.name=a -c user.email=a@example.org commit -qm first"
    subprocess.run(["sh", "-c", commands], cwd=tmp_path, check=True)
    return tmp_path


@pytest.mark.parametrize(
    ("changed", "outdated"),
    [
        ("code", "short long"),
        ("tests/a.py", "short long"),
        ("node/other.py", "short"),
        ("node/DESIGN.md", ""),
        ("manual", ""),
        ("tests/b.py", ""),
    ],
)
def test_result_is_outdated_by_its_code_and_its_test(repository: Path, changed: str, outdated: str) -> None:
    (repository / changed).write_text("changed")
    record = Progress("part", PART, repository)
    for name in ("short", "long"):
        result = Result(f"tests/a.py::test_{name}", "passed", current_commit(repository))
        assert record.is_current(result) == (name not in outdated)


def test_sync_keeps_results_across_parts_and_invents_none(repository: Path) -> None:
    first = Progress("first", PART, repository)
    second = Progress("second", replace(PART, summary="second"), repository)
    for test in ("kept", "moved", "deleted"):
        first.add(Result(test, "passed", COMMIT, 7))
    sync([first, second], lambda part: ["kept", "new"] if part is PART else ["moved"])
    expected = "1 passed, 1 not run; 1 older than the code, from 01234567 (unknown commit)"
    assert Progress("first", PART, repository).describe() == expected
    assert Progress("second", PART, repository).results == {"moved": Result("moved", "passed", COMMIT, 7)}


def test_wall_time_is_that_of_the_longer_lane_and_what_runs_alone(repository: Path) -> None:
    lab = Progress("zfs", replace(PART, runner=PARTS["zfs"].runner), repository)
    host = Progress("host", PART, repository)
    alone = Progress("load", replace(PART, needs_idle_host=True), repository)
    lab.add(Result("current", "passed", current_commit(repository), 3 * 3600))
    host.add(Result("old", "passed", COMMIT, 3600))
    host.add(Result("new", "not run"))
    alone.add(Result("old", "passed", COMMIT, 1800))
    lines = list(report([lab, host, alone]))
    assert "Lane host: 60 min, and 1 tests without a recorded duration" in lines
    assert lines[-1] == "Expected wall time: 3.5 hours in all, 1.5 for what is out of date"


def test_killed_run_keeps_its_results_and_a_skip_fails(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(ROOT)
    outcomes = {
        "passes": "passed",
        "lacks_zfs": "failed",
        "is_not_applicable": "skipped",
        "fails_in_teardown": "failed",
        "is_killed": "not run",
    }
    expected = {f"tests/harness/sample_outcomes.py::test_{name}": outcome for name, outcome in outcomes.items()}
    expected |= {"true": "passed", "false": "failed"}
    part = replace(PART, runner=(sys.executable, "-m", "pytest"), commands=("true", "false"))
    record = Progress("part", part, tmp_path)
    record.set_tests(expected, {})
    assert not Runner(COMMIT, tmp_path).run({record: list(expected)})
    saved = Progress("part", part, tmp_path).results
    assert {test: result.outcome for test, result in saved.items()} == expected
    assert {result.commit for result in saved.values() if result.outcome != "not run"} == {COMMIT}


def parts_with(directory: Path, *parts: tuple[Lane, str]) -> dict[Progress, tuple[str, ...]]:
    """Return the pending work of parts named 0, 1 and so on, each of which has a lane and one command."""
    pending: dict[Progress, tuple[str, ...]] = {}
    for number, (lane, command) in enumerate(parts):
        commands = (f"cd {directory}; {command}",)
        runner = PARTS["lvm"].runner if lane == "lab" else PART.runner
        part = replace(PART, runner=runner, commands=commands, needs_idle_host=lane == "alone")
        pending[Progress(str(number), part, directory)] = commands
    return pending


def test_lanes_run_side_by_side_and_their_parts_in_turn(tmp_path: Path) -> None:
    pending = parts_with(
        tmp_path,
        ("alone", "test -e lab-done -a -e host-done"),
        ("lab", "touch lab; until test -e host; do sleep 0.01; done; touch met"),
        ("lab", "test -e met && touch lab-done"),
        ("host", "touch host; until test -e lab; do sleep 0.01; done; touch host-done"),
    )
    assert Runner(COMMIT, tmp_path).run(pending)


def test_only_a_failing_command_shows_its_output(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    pending = parts_with(tmp_path, ("lab", "echo noise"), ("host", "echo cause >&2; false"))
    assert not Runner(COMMIT, tmp_path).run(pending)
    lines = capsys.readouterr().out.splitlines()
    assert "[1] cause" in lines and "[0] noise" not in lines
    assert (tmp_path / "0.log").read_text() == "noise\n"


def test_interruption_ends_both_lanes_and_records_no_outcome_that_it_caused(tmp_path: Path) -> None:
    # A shell could not handle SIGINT if the tests were started in the background, where that signal is ignored.
    program = "import signal, sys; signal.signal(2, signal.SIG_DFL); open(sys.argv[1], 'w'); signal.pause()"
    wait = f'exec {sys.executable} -c "{program}"'
    pending = parts_with(tmp_path, ("lab", "true"), ("lab", f"{wait} lab"), ("host", f"{wait} host"), ("host", "true"))
    runner = Runner(COMMIT, tmp_path)

    def interrupt_when_both_run() -> None:
        while not all((tmp_path / name).exists() for name in ("lab", "host")):
            time.sleep(0.01)
        runner.interrupt()

    threading.Thread(target=interrupt_when_both_run, daemon=True).start()
    assert not runner.run(pending)
    assert [len(Progress(record.name, PART, tmp_path).results) for record in pending] == [1, 0, 0, 0]
