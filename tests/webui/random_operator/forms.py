"""Read the forms and links of a page, as a browser without JavaScript does."""

from dataclasses import dataclass, field
from html.parser import HTMLParser

from werkzeug.datastructures import MultiDict


@dataclass
class Control:
    """A field or a button. `kind` is the type of an input, or else the tag. A select has `options`."""

    name: str
    kind: str
    attributes: dict[str, str]
    label: str = ""
    options: list[str] = field(default_factory=list)

    @property
    def value(self) -> str:
        return self.attributes.get("value", "")


@dataclass
class Form:
    """What a form would send if nothing were typed.

    If it `is_restored`, the Back button puts the typed text into a fresh copy of the form.
    """

    action: str
    is_restored: bool = True
    fields: MultiDict[str, str] = field(default_factory=MultiDict)
    controls: list[Control] = field(default_factory=list)

    @property
    def named(self) -> set[str]:
        return {control.name for control in self.controls}


class Document(HTMLParser):
    """The links of a page with their texts, the ids of its elements, and its forms with the method POST."""

    def __init__(self, address: str, html: str, status: int = 200) -> None:
        super().__init__()
        self.address = address
        self.html = html
        self.status = status
        self.forms: list[Form] = []
        self.anchors: list[tuple[str, str]] = []
        self.ids: set[str] = set()
        self._form: Form | None = None
        self._href = ""
        # This is the text since the latest link or label began.
        self._text = ""
        self._in_textarea = False
        self.feed(html)

    @property
    def links(self) -> list[str]:
        return [href.partition("#")[0] for href, _ in self.anchors]

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        has = {name: value or "" for name, value in attrs}
        self.ids.add(has.get("id", ""))
        if tag in ("a", "label"):
            self._href = has.get("href", "")
            self._text = ""
        elif tag == "form" and has.get("method") == "post":
            self._form = Form(has.get("action", self.address), has.get("autocomplete") != "off")
            self.forms.append(self._form)
        elif self._form:
            self._add(self._form, tag, has)

    def _add(self, form: Form, tag: str, has: dict[str, str]) -> None:
        if tag == "option":
            select = form.controls[-1]
            if "selected" in has or not select.options:
                form.fields[select.name] = has.get("value", "")
            select.options.append(has.get("value", ""))
        elif name := has.get("name"):
            kind = has.get("type", "text") if tag == "input" else tag
            form.controls.append(Control(name, kind, has, self._text.strip()))
            self._in_textarea = tag == "textarea"
            if tag == "input" and (kind not in ("checkbox", "radio") or "checked" in has):
                form.fields.add(name, has.get("value", ""))

    def handle_data(self, data: str) -> None:
        self._text += data
        if self._form and self._in_textarea:
            self._form.fields[self._form.controls[-1].name] = data.removeprefix("\n")

    def handle_endtag(self, tag: str) -> None:
        self._in_textarea = False
        if tag == "form":
            self._form = None
        elif tag == "a" and self._href.startswith("/"):
            self.anchors.append((self._href, " ".join(self._text.split())))
