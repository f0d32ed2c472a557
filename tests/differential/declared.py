"""The intended differences from Compose. Each entry also belongs in docs/docker-differences.md."""

from collections.abc import Callable
from dataclasses import dataclass

from .case import has_anonymous_volume, subcommand
from .comparison import Difference

MAX_DECLARATIONS = 8
DATA_RULE_ERRORS = ("would get an empty anonymous volume", "would share the anonymous volume")


@dataclass(frozen=True)
class Declaration:
    name: str
    reason: str
    applies: Callable[[Difference], bool]
    # Whether the two sides are in different states afterwards, so that later steps cannot be compared.
    ends_case: bool = False


def _has_one_virtual_address(difference):
    return difference.field == "names" and (difference.docker, difference.ours) == ("several", "one")


def _kept_anonymous_volume(difference):
    earlier = difference.case.steps[: difference.index]
    return (
        difference.field == "anonymous_files"
        and difference.service in difference.case.services_where(has_anonymous_volume)
        and any(subcommand(step) == "down" and "-v" not in step["command"].split() for step in earlier)
        and None not in (difference.docker, difference.ours)
        and set(difference.docker) < set(difference.ours)
    )


def _refused_to_drop_anonymous_volume(difference):
    return (
        difference.path == ("exit_code",)
        and (difference.docker, difference.ours) == (0, 1)
        and subcommand(difference.step) in ("up", "create", "scale")
        and bool(difference.case.services_where(has_anonymous_volume))
        and any(text in line for text in DATA_RULE_ERRORS for line in difference.our_answer["stderr"])
    )


DECLARATIONS = [
    Declaration(
        "virtual IP",
        "The name of a service with several replicas resolves to one address, because clients cache DNS answers.",
        _has_one_virtual_address,
    ),
    Declaration(
        "anonymous volumes survive down",
        "Database images keep their data in a VOLUME, and an empty database would start without an error.",
        _kept_anonymous_volume,
    ),
    Declaration(
        "replica count with anonymous volumes",
        "A change of the replica count is refused if it would discard the data of an anonymous volume.",
        _refused_to_drop_anonymous_volume,
        ends_case=True,
    ),
]
assert len(DECLARATIONS) <= MAX_DECLARATIONS
