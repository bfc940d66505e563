"""Two operators use the same form, and make mistakes. Neither may overwrite what they have not seen."""

from collections.abc import Callable
from dataclasses import dataclass

from tests.webui.random_operator.bad_night import Snapshot
from tests.webui.random_operator.crawler import Person, Typed
from tests.webui.random_operator.forms import Document, Form
from tests.webui.random_operator.world import World

# A form may lead to a preview, and that to a warning.
_STEPS_MAX = 3


@dataclass(frozen=True, slots=True)
class OpenForm:
    """A form in a person's tab, with what they have typed into it."""

    person: Person
    page: Document
    form: Form
    typed: Typed

    @classmethod
    def on(cls, person: Person, page: Document, form: Form) -> OpenForm:
        return cls(person, page, form, person.fill(form))

    def send(self) -> Document:
        return self.person.send(self.form, self.typed)

    def next_step(self, answer: Document) -> OpenForm | None:
        """Return the form of a preview. The answer is none if it comes from another address."""
        forms = self.person.forms(answer)
        is_preview = answer.status == 200 and answer.address.rstrip("?") == self.form.action.rstrip("?")
        return OpenForm.on(self.person, answer, forms[0]) if is_preview and forms else None


def complete(tab: OpenForm | None) -> None:
    """Send a form, and those of its previews."""
    for _ in range(_STEPS_MAX):
        tab = tab and tab.next_step(tab.send())


def stale_tab(tab: OpenForm) -> None:
    tab.send()


def typo(tab: OpenForm) -> None:
    """Mistype, and correct that, unless the refusal says that something has changed."""
    person = tab.person
    refusal = person.send(tab.form, person.mistype(tab.form, tab.typed) or tab.typed)
    is_warned = refusal.status == 412 or "data-changed" in refusal.html
    if refusal.status >= 400 and not is_warned and (again := person.same_form(refusal, tab.form)):
        corrected = {name: tab.form.fields.getlist(name) for name in tab.form.named} | {**tab.typed}
        person.send(again, _possible_in(again, corrected))


def back_button(tab: OpenForm) -> None:
    """Leave the page and come back. The browser loads it again, and restores the fields that allow it."""
    form = tab.person.same_form(tab.person.open(tab.page.address), tab.form)
    if form and form.is_restored:
        texts = [control for control in form.controls if control.kind in ("text", "textarea")]
        restored = {control.name for control in texts if control.attributes.get("autocomplete") != "off"}
        if restored & tab.typed.keys():
            tab.person.send(form, tab.typed)


def _possible_in(form: Form, typed: Typed) -> Typed:
    """Leave out what a person cannot enter: hidden fields, and boxes that the form does not have."""
    kinds = {control.name: control.kind for control in form.controls if control.kind != "hidden"}
    boxes = {control.value for control in form.controls if control.kind == "checkbox"}
    return {
        name: [value for value in values if kinds[name] != "checkbox" or value in boxes]
        for name, values in typed.items()
        if name in kinds
    }


Mistake = Callable[[OpenForm], None]
MISTAKES: tuple[Mistake, ...] = (stale_tab, typo, back_button)


def race(world: World, slow: OpenForm, fast: OpenForm, mistake: Mistake) -> str:
    """Let `fast` send its form twice, and `slow` then make a mistake. Return the endpoint that wrote."""
    # A job's new run changes nothing that a form overwrites.
    world.plan("of the code")
    before = Snapshot.of(world)
    answer = fast.send()
    endpoint = fast.person.endpoint(fast.form)
    assert answer.status != 412, f"{endpoint} refuses a form that is not stale"
    if not (theirs := before.written()):
        slow_next = slow.next_step(slow.send()) if slow.form.action == fast.form.action else None
        fast_next = fast.next_step(answer)
        return race(world, slow_next, fast_next, mistake) if slow_next and fast_next else ""
    after = Snapshot.of(world)
    fast.send()
    assert not after.written(), f"a stale form has written: {endpoint}, sent twice"
    mistake(slow)
    # After another form of the same page, only what that has written is out of date.
    lost = after.overwritten() if slow.form.action == fast.form.action else after.written() & theirs
    assert not lost, f"a stale form has written: {slow.person.endpoint(slow.form)}, by {mistake.__name__}"
    return endpoint
