"""A secret is masked whatever its length and wherever its text is cut, and no text takes long to mask."""

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from jobguard.inputs.masking import MASK, kept_text, masked, masked_command, masked_output, value_text
from tests.fuzz.garbage import fuzzed

# Each form has the characters that its secret may have. Z occurs only in secrets.
QUOTED = {
    '{"private_key": "%s", "id": 7}': "Z ,;&)'\n",
    "{'password': '%s'}": 'Z ,;}"\n',
    "-----BEGIN RSA PRIVATE KEY-----\n%s\n-----END RSA PRIVATE KEY-----": "Z+/=\n",
}
FORMS = QUOTED | {
    "token=%s": "Z/+=",
    "amqp://ann:%s@host/": "Z:,;@",
    "Bearer %sZZZZZZZ1": "Z.-",
    "host=db password=%s": "Z;&)",
    "password=%s hostaddr=db": "Z,;&)",
    "postgresql://db/shop?a=b&password=%s&c=d": "Z,;)",
    "$2b$12$%s": "Z./",
}
PIECES = (
    *("password=", "token:", "secret_", "postgres", "postgresql://", "://", "Bearer ", "host=", "$2b$"),
    *("-----BEGIN PRIVATE KEY-----", *"\"'\\ \n?&@:,+_a1"),
)


@st.composite
def secrets_in(draw: st.DrawFn, forms: dict[str, str]) -> str:
    form = draw(st.sampled_from(sorted(forms)))
    secret = draw(st.text(forms[form], min_size=1, max_size=6)) * draw(st.sampled_from((1, 10, 1000)))
    return form % f"Z{secret}Z"


@fuzzed(60)
@given(st.lists(secrets_in(FORMS), min_size=1, max_size=3), st.integers(1, 3000))
def test_no_part_of_a_secret_is_kept(secrets: list[str], longest: int) -> None:
    text = " and ".join(secrets)
    assert "Z" not in masked(text) + masked_output(text) + kept_text(text, longest) + value_text(
        [text], longest
    )


@pytest.mark.parametrize("form", FORMS)
def test_an_earlier_mask_brings_no_cut_secret_into_view(form: str) -> None:
    for length in (200, 201):
        text = f"token={'Z' * length} {form % f'Z{FORMS[form]}Z'}"
        assert not [longest for longest in range(100, 150) if "Z" in kept_text(text, longest)]


@fuzzed(30)
@given(secrets_in(QUOTED), st.integers(1, 3000))
def test_a_secret_that_the_application_has_cut_is_masked(text: str, end: int) -> None:
    assert "Z" not in masked(text[:end])


@pytest.mark.slow
@fuzzed(10, shrink=False)
@given(st.lists(st.sampled_from(PIECES), min_size=1, max_size=4))
@example(["password=", "a", "&"])
@example(["postgresql://", "?", "&"])
@example(["postgres", "+"])
def test_a_repetitive_text_is_masked(pieces: list[str]) -> None:
    """In quadratic time, this would take up to an hour. benchmarks/growth.py has the figures."""
    unit = "".join(pieces)
    for mask in (masked, masked_output):
        assert mask(f"password=Z {unit * (1_000_000 // len(unit))}").startswith(f"password={MASK}")


def test_a_quote_that_ends_a_commands_word_hides_no_other_word() -> None:
    assert masked_command('grep "token=" first.log').endswith(" first.log")


def test_a_key_without_its_end_uncovers_no_later_secret() -> None:
    assert "Z" not in masked("-----BEGIN PRIVATE KEY-----\nZZ, password='Z'")


@pytest.mark.parametrize(
    "start", ['expected "Password:"', "no prompt 'password: ',", 'url = "/?token="', "Unexpected token: '"]
)
def test_a_quote_that_ends_a_word_hides_no_more_of_an_error(start: str) -> None:
    assert kept_text(f"{start} on sw3\nIt has hung up.").endswith(" on sw3\nIt has hung up.")


def test_a_long_secret_that_begins_with_a_blank_is_masked() -> None:
    assert "Z" not in kept_text(f'private_key="\n{"Z " * 200}"', 100)


@pytest.mark.parametrize("last", ["denied to user 'backup'", 'no table "orders"', "it can't connect"])
@pytest.mark.parametrize(
    "start",
    [
        "+ grep -q '^DB_PASSWORD=' .env",
        '{"next_token":"Z Z',
        "secret='Z" + 500 * ("\n" + 64 * "Z") + "\nZZ==",
        "secret='" + 500 * ("\r\n" + 64 * "Z") + "\r\nZZ==",
        'secret="' + 500 * "Z Z\n" + '"',
    ],
    ids=len,
)
def test_a_stray_quote_hides_none_of_a_commands_later_lines(start: str, last: str) -> None:
    later = "".join(f"\nrow {number}" for number in range(3000)) + f"\n{last}\n"
    shown = masked_output(start + later)
    assert shown.endswith(later)
    assert "Z" not in shown


@pytest.mark.parametrize(
    "printed",
    [
        "secret='{\n Z Z\n}': invalid",
        'token="abc\nAWS_SECRET_ACCESS_KEY: Z',
        f'token="\n{64 * "Z"}\npassword=Z\n',
    ],
)
def test_a_commands_output_uncovers_no_secret_beside_another(printed: str) -> None:
    assert "Z" not in masked_output(printed)


@pytest.mark.parametrize("after", ['" failed', "\x1b[0m", "</p>", "`"])
def test_a_secret_of_several_lines_is_masked_within_quotes_colours_and_markup(after: str) -> None:
    assert masked_output(f"secret='Z\nZ Z'{after}") == masked("secret=Z") + after
