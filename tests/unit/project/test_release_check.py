"""scripts/release-check: which tests a run repeats, what its summary says, and how its lanes run."""

import sys
import threading
import time
from dataclasses import replace
from pathlib import Path

import pytest

from scripts.lib.release.__main__ import check, update_summary
from scripts.lib.release.parts import PARTS, Lane, Part
from scripts.lib.release.progress import Progress
from scripts.lib.release.runner import Runner
from scripts.lib.release.summary import SUMMARY, Row, read_summary, summarize, write_summary
from tests.harness.results import ROOT, Result

COMMIT = "0123456789ab"
FIX = "fedcba987654"
PART = Part("sample")


def test_every_check_script_is_run() -> None:
    commands = [line for part in PARTS.values() for line in (*part.commands, *part.runner)]
    run = {line.split()[0] for line in commands}
    scripts = {f"scripts/checks/{path.name}" for path in (ROOT / "scripts/checks").iterdir()}
    assert scripts - run == {"scripts/checks/coverage"}  # It measures, but cannot fail a release.


def test_committed_summary_is_as_the_check_writes_it(tmp_path: Path) -> None:
    write_summary(read_summary(), tmp_path / "summary.md")
    assert (tmp_path / "summary.md").read_text() == SUMMARY.read_text()


def test_row_names_every_commit_and_only_verified_extensions() -> None:
    results = [
        Result("a", "passed", COMMIT, 100, ["real", "broken"]),
        Result("b", "passed", COMMIT, 20, ["faked"], stand_in="MAAS"),
        Result("c", "skipped", COMMIT, 0, ["skipped"]),
        Result("d", "failed", FIX, 60, ["broken"]),
    ]
    assert summarize(results) == Row(2, 1, 1, 3, "01234567 (3), fedcba98 (1)", ("real",))
    assert summarize(results[:2]).commits == "01234567"


@pytest.mark.parametrize(("host_minutes", "hours"), [(150, 3.5), (300, 4.5)])
def test_total_shares_only_host_parts_between_the_lanes(tmp_path: Path, host_minutes: int, hours: float) -> None:
    minutes = {"zfs": 120, "lvm": 60, "ui": host_minutes, "load": 30, "deleted-part": 600}
    rows = {name: Row(1, 0, 0, duration, "01234567", ()) for name, duration in minutes.items()}
    write_summary(rows, tmp_path / "summary.md")
    assert f"add up to {hours} hours" in (tmp_path / "summary.md").read_text()


def test_only_a_complete_part_replaces_its_row(tmp_path: Path) -> None:
    path = tmp_path / "summary.md"
    old = Row(5, 0, 1, 9, "01234567", ("first", "second"))
    write_summary(dict.fromkeys(("zfs", "lvm", "ceph"), old), path)
    complete = Progress("zfs", PART, tmp_path)
    unfinished = Progress("lvm", PART, tmp_path)
    unfinished.set_tests(["a", "b"])
    for progress in (complete, unfinished):
        progress.add(Result("a", "passed", FIX, 60, ["first"]))
    update_summary([complete, unfinished], path)
    assert read_summary(path) == {"zfs": Row(1, 0, 0, 1, "fedcba98", ("first",)), "lvm": old, "ceph": old}


def test_new_list_of_tests_keeps_results_and_invents_none(tmp_path: Path) -> None:
    progress = Progress("part", PART, tmp_path)
    for test in ("kept", "deleted"):
        progress.add(Result(test, "passed", COMMIT, 7))
    progress.set_tests(["kept", "new"])
    expected = {"kept": Result("kept", "passed", COMMIT, 7), "new": Result("new", "not run")}
    assert Progress("part", PART, tmp_path).results == expected


def run_check(directory: Path, runner: Runner, *, only: str = "", again: bool = False) -> tuple[bool, str]:
    """Check a part with the tests `a`, `b` and `c`. Return the verdict and the names of the tests that ran.

    A test fails while the directory has a file such as `b.broken`.
    """
    trace = directory / "trace"
    trace.write_text("")
    commands = tuple(f"printf {name} >> {trace}; test ! -e {directory}/{name}.broken" for name in "abc")
    progress = Progress("part", replace(PART, commands=commands), directory)
    progress.set_tests(commands)
    return check([progress], runner, only=only, again=again), trace.read_text()


def test_only_a_failed_test_is_repeated_and_only_after_a_fix(tmp_path: Path) -> None:
    (tmp_path / "b.broken").touch()
    assert run_check(tmp_path, Runner(COMMIT)) == (False, "abc")
    (tmp_path / "b.broken").unlink()
    assert run_check(tmp_path, Runner(COMMIT)) == (False, "")
    assert run_check(tmp_path, Runner(FIX)) == (True, "b")


def test_chosen_tests_are_repeated_even_after_an_interruption(tmp_path: Path) -> None:
    assert run_check(tmp_path, Runner(COMMIT)) == (True, "abc")
    interrupted = Runner(FIX)
    interrupted.interrupt()
    assert run_check(tmp_path, interrupted, only="printf [ac]", again=True) == (False, "")
    assert run_check(tmp_path, Runner(FIX)) == (True, "ac")


def test_selection_without_tests_is_not_a_success(tmp_path: Path) -> None:
    with pytest.raises(SystemExit, match="No test of these parts matches"):
        run_check(tmp_path, Runner(COMMIT), only="misspelled")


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
    progress = Progress("part", part, tmp_path)
    progress.set_tests(expected)
    assert not Runner(COMMIT).run({progress: list(expected)})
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
    assert Runner(COMMIT).run(pending)


def test_idle_lab_lane_takes_a_host_part(tmp_path: Path) -> None:
    pending = parts_with(
        tmp_path,
        ("lab", "true"),
        ("host", "touch first; until test -e second; do sleep 0.01; done"),
        ("host", "touch second; until test -e first; do sleep 0.01; done"),
    )
    assert Runner(COMMIT).run(pending)


def test_only_a_failing_command_shows_its_output(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    pending = parts_with(tmp_path, ("lab", "echo noise"), ("host", "echo cause >&2; false"))
    assert not Runner(COMMIT).run(pending)
    lines = capsys.readouterr().out.splitlines()
    assert "[1] cause" in lines and "[0] noise" not in lines
    assert (tmp_path / "0.log").read_text() == "noise\n"


def test_interruption_ends_both_lanes_and_records_no_outcome_that_it_caused(tmp_path: Path) -> None:
    # A shell could not handle SIGINT if the tests were started in the background, where that signal is ignored.
    program = "import signal, sys; signal.signal(2, signal.SIG_DFL); open(sys.argv[1], 'w'); signal.pause()"
    wait = f'exec {sys.executable} -c "{program}"'
    pending = parts_with(tmp_path, ("lab", "true"), ("lab", f"{wait} lab"), ("host", f"{wait} host"), ("host", "true"))
    runner = Runner(COMMIT)

    def interrupt_when_both_run() -> None:
        while not all((tmp_path / name).exists() for name in ("lab", "host")):
            time.sleep(0.01)
        runner.interrupt()

    threading.Thread(target=interrupt_when_both_run, daemon=True).start()
    assert not runner.run(pending)
    assert [len(Progress(progress.name, PART, tmp_path).results) for progress in pending] == [1, 0, 0, 0]
