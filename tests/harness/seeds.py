"""Seed all that the tests draw, so that their result depends on the commit alone.

`make fuzz` and `make parity` choose other seeds, with JOBGUARD_TEST_SEED.
"""

import os

from hypothesis import HealthCheck, core, settings
from hypothesis.internal.conjecture import providers
from hypothesis.internal.constants_ast import Constants
from hypothesis.internal.entropy import deterministic_PRNG

SEED = int(os.environ.get("JOBGUARD_TEST_SEED", "20261124"))


def seed_hypothesis() -> None:
    """Make Hypothesis draw the same examples for the same seed, on every machine and in every order."""
    settings.register_profile(
        "seeded",
        settings.get_profile("default"),  # not the profile that Hypothesis chooses if CI is set
        database=None,  # it would replay the examples of earlier runs
        deadline=None,  # the host may have been busy
        suppress_health_check=[HealthCheck.too_slow],
    )
    settings.load_profile("seeded")
    core.global_force_seed = SEED
    # Hypothesis also draws the literals of all modules that are loaded, and those depend on which tests have
    # run in this process. It has no setting for that.
    providers._get_local_constants = Constants
    # Hypothesis makes its generator at the first use, and warns unless the garbage collector sees an owner.
    # After tests/conftest.py has frozen all objects, the collector would see none.
    with deterministic_PRNG():
        pass
