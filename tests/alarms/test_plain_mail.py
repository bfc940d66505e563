"""A plain mail has no markup, so it spells names as they are."""

import pytest

from jobguard.alarms.message_text import Writer
from jobguard.alarms.services import Service
from tests.harness.mailbox import Mailbox
from tests.harness.sample_records import NOW


@pytest.mark.parametrize(("option", "is_plain"), [("", True), ("&format=html", False)])
def test_only_a_plain_mail_has_real_underscores(mail: Mailbox, option: str, is_plain: bool) -> None:
    message = Writer("_shop", None).test("__init__.py", NOW)
    assert "_" not in message.title + message.body
    Service("mailto", mail.url + option).deliver(message)
    assert ("__init__.py" in mail.mails[0].get_body().get_content()) == is_plain
    assert ("_shop" in mail.subjects[0]) == is_plain
