"""`scripts/chaos simulate` is repeatable, its rules notice faults, and the saved scenarios end as expected."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.harness.chaos.simulation.scenario import Scenario
from tests.harness.programs import python_call
from tests.harness.programs.broken_failover import PATCHES, simulate_with

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

SCENARIOS = Path(__file__).with_name("scenarios")
FAILOVER = SCENARIOS / "hung-daemon-fails-over.yaml"
SHOWN_BY = {
    "ignores a full pool": SCENARIOS / "full-standby-is-replaced.yaml",
    "a stack is split": SCENARIOS / "stack-fails-over-from-one-moment.yaml",
    "a name leads to another instance": SCENARIOS / "copies-do-not-get-the-alias.yaml",
}
"""The scenarios for the `PATCHES` that `FAILOVER` does not show."""
TIMINGS_OF_A_FIXED_FAULT = 2
TIMINGS_OF_AN_OPEN_FAULT = 30
"""The first one that fails ends the search. After an edit, a race may need another timing than the saved one."""
RESULT = re.compile(r"^seed (\d+): .*, digest (\w+), (.*)$", re.MULTILINE)


def simulate(*arguments: object, broken: str = "") -> str:
    """Return the output of the simulation, perhaps with the patch that causes a kind of fault."""
    program = python_call(simulate_with, broken) if broken else [sys.executable, "-m", "tests.harness.chaos.simulation"]
    argv = [*program, "--jobs=1", *map(str, arguments)]
    environment = os.environ | {"PYTHONHASHSEED": "0"}
    done = subprocess.run(argv, cwd=Path(__file__).parents[3], env=environment, capture_output=True, text=True)
    print(done.stdout[-5000:], done.stderr)
    assert done.returncode == (0 if set(outcomes(done.stdout)) == {"ok"} else 1) and not done.stderr
    return done.stdout


def outcomes(output: str) -> list[str]:
    """Return "ok" or the kind of the fault, for each run."""
    return [outcome for _seed, _digest, outcome in RESULT.findall(output)]


def test_seed_is_repeated_exactly_whatever_has_run_before() -> None:
    """These seeds may meet one of the open faults after any edit, so only faults of the simulation itself count."""
    options = ("--operations=25", "--kills=0.3")
    first, *later = RESULT.findall(simulate("--seed=1", "--seeds=3", *options))
    assert RESULT.findall(simulate("--seed=2", "--seeds=2", *options)) == later
    assert len({digest for _seed, digest, _outcome in (first, *later)}) == 3
    assert not {outcome for *_run, outcome in (first, *later)} & {"missing fake", "error of the simulation"}


@pytest.mark.parametrize("file", sorted(SCENARIOS.glob("*.yaml")), ids=lambda file: file.stem)
def test_scenario(file: Path) -> None:
    scenario = Scenario.load(file)
    timings = TIMINGS_OF_AN_OPEN_FAULT if scenario.fails_with else TIMINGS_OF_A_FIXED_FAULT
    output = simulate("--scenario", file, "--timings", timings)
    assert " 0 missed points, 0 requests left out" in output, "A point or an operation has changed: update the scenario"
    if scenario.fails_with:
        assert outcomes(output)[-1] == scenario.fails_with, "If you have fixed the fault, delete the line `fails_with`"
        pytest.xfail(scenario.about)
    assert outcomes(output) == ["ok"] * timings


@pytest.mark.parametrize("fault", PATCHES)
def test_broken_failover_is_noticed(fault: str) -> None:
    scenario = SHOWN_BY.get(fault, FAILOVER)
    assert outcomes(simulate("--scenario", scenario, "--timings=1", "--patience=20", broken=fault)) == [fault]


def test_replay_explains_a_fault_and_shrinks_its_steps(tmp_path: Path) -> None:
    saved = tmp_path / "short.yaml"
    output = simulate("--scenario", FAILOVER, "--timings=1", "--replay", "--save", saved, broken="runs twice")
    assert re.search(
        r"step 5 begins.*commit: fail over instance wi0.*== Tasks of m2\n.*RaftNode.run", output, re.DOTALL
    )
    assert len(Scenario.load(saved).steps) < 5
    assert outcomes(simulate("--scenario", saved, broken="runs twice")) == ["runs twice"]
    assert outcomes(simulate("--scenario", saved, "--timings=1")) == ["ok"]
