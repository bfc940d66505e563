"""Score the alarms in simulated weeks of one team (`make sim ARGS="--truth --weeks 200"`).

It counts incidents without a timely alarm, faults of the daily reports, false alarms, and all alarms. It
fails if one of the first three counts is above zero, if a hold lets a task run during a migration or loses a
daily run, or if a repeat costs another period its work. A week depends only on its seed and the code.
"""

import argparse
import gc
import json
import logging
import os
import pickle
import sys
import tempfile
import traceback
from collections import Counter
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from statistics import median

from tests.harness import releases
from tests.simulation.fleet import standard_library
from tests.simulation.truth.week import team
from tests.simulation.truth.week.judge import Score, findings, judge
from tests.simulation.truth.week.ledger import Ledger, when

SAMPLE = Path(__file__).with_name("sample.txt")


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog='make sim ARGS="--truth --weeks N"', description=__doc__)
    add = parser.add_argument
    add("--weeks", type=int, default=1, help="so many, on one core")
    add("--first", "--seed", type=int, default=0, help="the seed to begin with")
    add("--release", metavar="COMMIT", help="score this released commit instead of the working copy")
    add("--show", action="store_true", help="also print what happened, and all messages")
    add("--write-sample", action="store_true", help=f"write the first week's messages to {SAMPLE.name}")
    add("--scene", action="store_true", help="print one scene as JSON, played by the model and by a fleet")
    add("--seconds", help=argparse.SUPPRESS)  # make sim always passes it
    return parser


def _in_a_fork[T](work: Callable[[], T]) -> T:
    """Do `work` in a process of its own, because a real process can have only one virtual time."""
    reader, writer = os.pipe()
    # Beats keep notes in the temporary folder. All simulated hosts have the same name, and would share them.
    with tempfile.TemporaryDirectory() as folder:
        if not (pid := os.fork()):
            try:
                gc.disable()
                tempfile.tempdir = folder
                with open(writer, "wb") as pipe:
                    pickle.dump(work(), pipe)
            except BaseException:  # noqa: BLE001 - the parent fails
                traceback.print_exc()
                os._exit(1)
            os._exit(0)
        os.close(writer)
        with open(reader, "rb") as pipe:
            answer = pipe.read()
        if os.waitpid(pid, 0)[1]:
            sys.exit("the simulation has crashed")
    return pickle.loads(answer)


def _live(play: Callable[[team.Week], Ledger], seed: int) -> tuple[Score, list[tuple[float, str]]]:
    """Return a week's score, and all that happened in it."""
    week = team.draw(seed)
    ledger = play(week)
    score = judge(week, ledger)
    story = [(step.at, f"--- {when(step.at)}  {step.act.name} {step.of}") for step in week.steps]
    story += [(each.at, f"--- {when(each.at)}  INCIDENT: {each.kind}") for each in week.incidents]
    story += [(each.at, f"\n{each}\n") for each in ledger.mails]
    return score, sorted(story)


def _sample(play: Callable[[team.Week], Ledger], seed: int) -> str:
    """Return all messages of a week, with the paths of the team's host in place of this one's."""
    text = "\n\n".join(map(str, play(team.draw(seed)).mails))
    return text.replace(sys.prefix, "/srv/shop/.venv").replace(str(releases.ROOT), "/srv/shop") + "\n"


def _summary(scores: list[Score]) -> Iterator[str]:
    untimely = Counter(kind for each in scores for kind, _ in each.untimely)
    incidents = sum(each.incidents for each in scores)
    yield f"incidents without a timely alarm: {untimely.total():,} of {incidents:,}"
    yield from (f"    {kind}: {count:,}" for kind, count in untimely.most_common())
    accounts = [each.accounts for each in scores]
    reports, runs = sum(each.reports for each in accounts), sum(each.runs for each in accounts)
    wrong = sum(len(each.wrong) for each in accounts)
    yield f"faults of the reports: {wrong:,}, in {reports:,} with {runs:,} runs"
    migrations, holds = sum(each.migrations for each in scores), sum(each.holds for each in scores)
    harmed = sum(len(each.harmed) for each in scores)
    yield f"runs that a hold has not protected: {harmed:,}, in {holds:,} holds with {migrations:,} migrations"
    repeats, acknowledged = sum(each.repeats for each in scores), sum(each.acknowledged for each in scores)
    yield f"the team has repeated {repeats:,} runs, and has acknowledged {acknowledged:,} alarms"
    behind, unworked = sum(each.behind_repeats for each in scores), sum(len(each.unworked) for each in scores)
    yield f"periods whose work a repeat has cost: {unworked:,} of {behind:,} that were due behind one"
    yield f"false alarms: {sum(len(each.false_alarms) for each in scores):,}"
    alarms, messages = median(each.alarms for each in scores), median(each.messages for each in scores)
    yield f"alarms in the median week: {alarms:g}, of {messages:g} messages"


def main() -> None:
    asked = _parser().parse_args()
    if asked.release:
        sys.path.insert(0, str(releases.build(asked.release)))
    standard_library.install()  # before Celery and jobguard are imported
    from tests.simulation.truth.week.model import Model

    if asked.scene:
        from tests.simulation.truth.week import scene

    standard_library.install_datetime("celery", "kombu", "jobguard", "tests")
    logging.basicConfig(level=logging.ERROR)

    def play(week: team.Week) -> Ledger:
        return Model(week).play()

    if asked.scene:
        logging.disable()
        print(json.dumps([_in_a_fork(partial(scene.play, real=real)) for real in (False, True)], indent=1))
        return
    if asked.write_sample:
        SAMPLE.write_text(_in_a_fork(partial(_sample, play, asked.first)))
        return
    scores = []
    for seed in range(asked.first, asked.first + asked.weeks):
        score, story = _in_a_fork(partial(_live, play, seed))
        scores.append(score)
        for line in (
            *(text for _, text in story if asked.show),
            *(f"seed {seed}: {each}" for each in findings(score)),
        ):
            print(line, flush=True)
        print(f"seed {seed} has {score.alarms} alarms, and lacks {len(score.untimely)}", flush=True)
    print(f"{asked.weeks} weeks from seed {asked.first} on; {sum(os.times()[:4]):.0f} s of CPU time")
    print(*_summary(scores), sep="\n")
    sys.exit(any(line for each in scores for line in findings(each)))


if __name__ == "__main__":
    if os.environ.get("PYTHONHASHSEED") != "0":
        os.execve(sys.executable, [sys.executable, *sys.orig_argv[1:]], {**os.environ, "PYTHONHASHSEED": "0"})
    main()
