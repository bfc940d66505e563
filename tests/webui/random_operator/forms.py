"""Read the forms and links of a page, as a browser without JavaScript does."""

from dataclasses import dataclass, field
from html.parser import HTMLParser

from werkzeug.datastructures import MultiDict


@dataclass
class Form:
    """What a form would send if nothing were typed. `named` has all its fields and buttons."""

    action: str
    fields: MultiDict[str, str] = field(default_factory=MultiDict)
    named: set[str] = field(default_factory=set)


class Document(HTMLParser):
    """The links of a page, and its forms with the method POST."""

    def __init__(self, address: str, html: str) -> None:
        super().__init__()
        self.address = address
        self.forms: list[Form] = []
        self.links: list[str] = []
        self._form: Form | None = None
        self._open = ""  # the name of the select or textarea that is being read
        self._in_text = False
        self.feed(html)

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        has = {name: value or "" for name, value in attrs}
        if tag == "a" and has.get("href", "").startswith("/"):
            self.links.append(has["href"].partition("#")[0])
        elif tag == "form" and has.get("method") == "post":
            self._form = Form(has.get("action", self.address))
            self.forms.append(self._form)
        elif self._form is None:
            return
        elif tag == "option" and ("selected" in has or self._open not in self._form.fields):
            self._form.fields[self._open] = has.get("value", "")
        elif name := has.get("name"):
            self._form.named.add(name)
            self._open, self._in_text = name, tag == "textarea"
            if tag == "input" and (has.get("type") not in ("checkbox", "radio") or "checked" in has):
                self._form.fields.add(name, has.get("value", ""))

    def handle_data(self, data: str) -> None:
        if self._form and self._in_text:
            self._form.fields[self._open] = data.removeprefix("\n")

    def handle_endtag(self, tag: str) -> None:
        self._in_text = False
        if tag == "form":
            self._form = None
