"""People see a job's latest success, even while an earlier run's subtasks are a problem."""

from tests.harness.sample_records import done, ended
from tests.observe.fan_outs import fan_out, health
from tests.observe.scene import Scene, kind, scene

__all__ = ["kind", "scene"]


def test_a_later_success_is_shown_and_the_metrics_value_stays(scene: Scene) -> None:
    first, later, last = (done("digest", seconds_ago) for seconds_ago in (500, 300, 50))
    fan_out(scene, 500, good=1)
    fan_out(scene, 400, good=0, bad=1)
    assert health(scene).last_success_at == first.finished
    fan_out(scene, 300, good=1, task="other")
    assert health(scene).last_success_at == later.finished
    fan_out(scene, 200, good=0, bad=1)
    fan_out(scene, 100, good=0, silent=1)
    assert health(scene).last_success_at == later.finished
    assert f"last success:  {later.finished:%Y-%m-%dT%H:%M:%S}" in scene.paste("jobguard jobs digest").stdout
    ended(scene.client, last)
    assert (health(scene).last_success_at, health(scene).succeeded_at) == (last.finished, first.finished)
