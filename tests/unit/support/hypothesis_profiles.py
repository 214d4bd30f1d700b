"""Sets how many examples Hypothesis tries. Choose a profile other than `short` with `--hypothesis-profile`.

No profile has a deadline or checks the speed of a strategy, because a busy machine would fail both.
"""

from hypothesis import HealthCheck, settings

_UNTIMED = settings(deadline=None, suppress_health_check=[HealthCheck.too_slow])

for _name, _num_examples in {"fast": 8, "short": 8, "all": 30, "many": 350}.items():
    settings.register_profile(_name, _UNTIMED, max_examples=_num_examples)
settings.load_profile("short")
