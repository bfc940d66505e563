"""Read the arguments of `jobguard config set`.

Invariant: an error never repeats an argument that may be a value, because a deploy's log would keep it.
"""

import re
from collections.abc import Sequence

import click

from jobguard.operate.config_changes import TypedText

_NEGATIVE_NUMBER = re.compile(r"-\d[\d.eE+-]*")
_OPTION = re.compile(r"--?[a-z][a-z-]{0,20}")


class TakesValues(click.Command):
    """A command for which -1 is an argument. A misspelt option is still an error, and is never stored."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        try:
            return super().parse_args(ctx, args.copy())
        except click.NoSuchOption as error:
            name = error.option_name
            if _OPTION.fullmatch(name):
                raise
            if not any(_NEGATIVE_NUMBER.fullmatch(arg) and arg.startswith(name) for arg in args):
                raise click.UsageError("for a value that begins with a dash, write KEY=VALUE", ctx) from None
        ctx.ignore_unknown_options = True
        return super().parse_args(ctx, args)

    def collect_usage_pieces(self, ctx: click.Context) -> list[str]:
        return ["[OPTIONS]", "KEY VALUE | KEY=VALUE..."]


def are_pairs(words: Sequence[str]) -> bool:
    return all("=" in word for word in words)


def values_of(words: Sequence[str]) -> dict[str, TypedText]:
    """Read KEY VALUE, or any number of KEY=VALUE."""
    if not are_pairs(words):
        if len(words) != 2:
            raise click.UsageError("write KEY VALUE, or only pairs KEY=VALUE. Quote a value that has spaces")
        return {words[0]: TypedText(words[1])}
    values = {}
    for key, _, text in (word.partition("=") for word in words):
        if key in values:
            raise click.UsageError(f"{key} is given twice")
        values[key] = TypedText(text)
    return values
