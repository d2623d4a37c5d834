"""Dead letters, parked events and dead jobs in Django's admin.

These are custom pages, because the events are not read through the ORM. All text from a record is untrusted.
It is passed through `escaped` here, and then HTML-escaped by the templates.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from contextlib import AbstractContextManager
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Any, Final

from django import forms
from django.contrib import admin, messages
from django.contrib.admin.models import CHANGE, DELETION, LogEntry
from django.contrib.admin.options import get_content_type_for_model
from django.core.exceptions import PermissionDenied
from django.http import HttpRequest, HttpResponse, HttpResponseRedirect
from django.template.response import TemplateResponse
from django.urls import URLPattern, path, re_path, reverse

from outbox_connectors.errors import OutboxError, UsageError
from outbox_connectors.shared.text.escaping import escaped, excerpt
from outbox_connectors.shared.text.formatting import count
from outbox_consumers.failures.dead_letter import EVENT, JOB, PARKED, DeadLetterFilter, ListCursor
from outbox_consumers.failures.parked import Retried
from outbox_pipeline.frameworks.django import failed_events, settings
from outbox_pipeline.frameworks.django.failed_events import Entry, FailedEvents
from outbox_pipeline.frameworks.django.models import DeadJob, DeadLetter, FailedEvent, ParkedEvent

if TYPE_CHECKING:
    _ModelAdmin = admin.ModelAdmin[FailedEvent]
else:
    _ModelAdmin = admin.ModelAdmin

MAX_CHANGED: Final = 10_000  # events per action, so that the request does not time out
MAX_SHOWN_BYTES: Final = 100_000  # of a payload
_CELL_BYTES: Final = 200
_KINDS: Final[dict[type[FailedEvent], str]] = {DeadLetter: EVENT, ParkedEvent: PARKED, DeadJob: JOB}
_ACTIONS: Final = ("retry", "discard")


class FilterForm(forms.Form):
    """The filters in the query string of a list page."""

    q = forms.CharField(label="Event id or key", required=False, strip=False)
    consumer = forms.CharField(required=False)
    type = forms.CharField(required=False)
    error = forms.CharField(label="Error contains", required=False)
    hours = forms.ChoiceField(
        label="Failed in",
        required=False,
        choices=[("", "any time"), ("1", "the last hour"), ("24", "the last day"), ("168", "the last week")],
    )
    after = forms.RegexField(r"\A[0-9]{1,18}-[0-9]{1,18}-[0-9]{1,17}\Z", required=False)

    def wanted(self) -> DeadLetterFilter:
        """Return the filter. An invalid filter raises UsageError instead of selecting everything."""
        if not self.is_valid():
            raise UsageError(f"invalid value for {', '.join(self.errors)}", remedy="clear the filter")
        given = self.cleaned_data
        return DeadLetterFilter(
            id_or_key=given["q"] or None,
            consumer=given["consumer"] or None,
            event_type=given["type"] or None,
            ignores_case=True,
            error=given["error"] or None,
            since=datetime.now(UTC) - timedelta(hours=int(given["hours"])) if given["hours"] else None,
            after=ListCursor(*map(int, given["after"].split("-"))) if given["after"] else ListCursor(),
        )


@admin.register(DeadLetter, ParkedEvent, DeadJob)
class FailedEventAdmin(_ModelAdmin):
    """Provides a filterable list with retry and discard actions, and a detail page for each event."""

    def get_urls(self) -> list[URLPattern]:
        view, name = self.admin_site.admin_view, f"{self.opts.app_label}_{self.opts.model_name}"
        return [
            path("", view(self.list_view), name=f"{name}_changelist"),
            re_path(r"^(-?[0-9]{1,18})/change/$", view(self.event_view), name=f"{name}_change"),
        ]

    def has_view_permission(self, request: HttpRequest, obj: FailedEvent | None = None) -> bool:
        return settings.read().inbox is not None and self._may(request, "view")

    def has_add_permission(self, request: HttpRequest) -> bool:
        return False

    def has_change_permission(self, request: HttpRequest, obj: FailedEvent | None = None) -> bool:
        return False

    def has_delete_permission(self, request: HttpRequest, obj: FailedEvent | None = None) -> bool:
        return False

    def list_view(self, request: HttpRequest) -> HttpResponse:
        """Show a page of events, or apply an action to the selected events."""
        if not self.has_view_permission(request):
            raise PermissionDenied
        form = FilterForm(request.GET)
        filters = request.GET.copy()
        filters.pop("after", None)
        entries: list[Entry] | None = None  # None: not known
        total = 0
        try:
            if request.method == "POST":
                return self._act(request, form.wanted(), request.get_full_path())
            with self._open_events() as events:
                entries = events.find(replace(form.wanted(), limit=self.list_per_page + 1))
                total = events.count(replace(form.wanted(), after=ListCursor(), limit=MAX_CHANGED + 1))
        except OutboxError as error:
            self.message_user(request, str(error), messages.ERROR)
            if request.method == "POST":
                return HttpResponseRedirect(request.get_full_path())
        if total and not entries:  # an action has emptied the last page
            return HttpResponseRedirect(f"{request.path}?{filters.urlencode()}")

        page = (entries or [])[: self.list_per_page]
        context = {
            "total": f"{total:,}" if total <= MAX_CHANGED else f"more than {MAX_CHANGED:,}",
            "on_all_pages": f"all {total:,}" if total <= MAX_CHANGED else f"the oldest {MAX_CHANGED:,}",
            "first_page": filters.urlencode(),
            "title": str(self.opts.verbose_name_plural).capitalize(),
            "form": form,
            "is_empty": entries == [],
            "events": [_summary(entry) for entry in page],
            "next_cursor": str(page[-1]["cursor"]) if entries and len(entries) > len(page) else None,
        }
        return self._render(request, "list", context)

    def event_view(self, request: HttpRequest, position: str) -> HttpResponse:
        """Show an event with its payload and traceback, or apply an action to it."""
        if not self.has_view_permission(request):
            raise PermissionDenied
        list_url = reverse(
            f"{self.admin_site.name}:{self.opts.app_label}_{self.opts.model_name}_changelist",
        )
        if request.GET:  # the filter of the list that has linked to this page
            list_url += f"?{request.GET.urlencode()}"
        try:
            if request.method == "POST":
                return self._act(request, DeadLetterFilter(position=int(position)), list_url)
            with self._open_events() as events:
                entry = events.read(int(position))
        except OutboxError as error:
            self.message_user(request, str(error), messages.ERROR)
            return HttpResponseRedirect(list_url)
        if entry is None:
            text = f"This {self.opts.verbose_name} no longer exists. It was retried or discarded."
            self.message_user(request, text, messages.WARNING)
            return HttpResponseRedirect(list_url)
        title = f"{str(self.opts.verbose_name).capitalize()} {entry['event_id']}"
        return self._render(request, "event", {"title": title, "event": _details(entry)})

    def _act(self, request: HttpRequest, wanted: DeadLetterFilter, return_to: str) -> HttpResponse:
        """Apply the posted action to the selected events of this kind that match the page's filter."""
        action = request.POST.get("action", "")
        if action not in _ACTIONS:
            self.message_user(request, "No action is selected.", messages.WARNING)
            return HttpResponseRedirect(return_to)
        if not self._may(request, action):
            raise PermissionDenied
        with self._open_events() as events:
            entries = _find_selected(events, wanted, request)
            if not entries:
                self.message_user(
                    request, "No events are selected, or they no longer exist.", messages.WARNING
                )
                return HttpResponseRedirect(return_to)
            if action == "discard" and "confirmed" not in request.POST:
                return self._ask_to_discard(request, entries)
            retried = events.retry(entries) if action == "retry" else Retried(())
            changed = retried.entries if action == "retry" else events.discard(entries)
            self._log(request, action, changed)

        if changed:
            result = "will be retried now" if action == "retry" else "discarded"
            self.message_user(request, f"{self._counted(len(changed))} {result}.", messages.SUCCESS)
        if retried.awaited:
            self.message_user(request, f"{retried.describe_waiting()}.", messages.WARNING)
        if others := len(entries) - len(changed) - len(retried.awaited):
            done = "retried" if action == "retry" else "discarded"
            text = f"{self._counted(others)} not {done}, because another user or a consumer was first."
            self.message_user(request, text, messages.WARNING)
        if len(entries) == MAX_CHANGED:
            text = f"Each action is limited to the oldest {MAX_CHANGED:,} events. There may be more."
            self.message_user(request, text, messages.WARNING)
        return HttpResponseRedirect(return_to)

    def _ask_to_discard(self, request: HttpRequest, entries: Sequence[Entry]) -> HttpResponse:
        context = {
            "title": f"Discard {self._counted(len(entries))}?",
            "events": [_summary(entry) for entry in entries[: self.list_per_page]],
            "not_shown": max(0, len(entries) - self.list_per_page),
            "positions": ",".join(str(entry["position"]) for entry in entries),
            "select_across": request.POST.get("select_across", "0"),
        }
        return self._render(request, "discard", context)

    def _log(self, request: HttpRequest, action: str, entries: Sequence[Entry]) -> None:
        content_type = get_content_type_for_model(self.model)
        rows = [
            LogEntry(
                user_id=request.user.pk,
                content_type_id=content_type.pk,
                object_id=str(entry["position"]),
                object_repr=f"{excerpt(entry['event_type'], 100)} {entry['event_id']}",
                action_flag=CHANGE if action == "retry" else DELETION,
                change_message=f"{action} for {escaped(entry['consumer'])}",
            )
            for entry in entries
        ]
        LogEntry.objects.bulk_create(rows, batch_size=1000)

    def _may(self, request: HttpRequest, verb: str) -> bool:
        user: Any = request.user  # of the project's own model
        return bool(user.has_perm(f"{self.opts.app_label}.{verb}_{self.opts.model_name}"))

    def _counted(self, number: int) -> str:
        return count(number, str(self.opts.verbose_name), str(self.opts.verbose_name_plural))

    def _open_events(self) -> AbstractContextManager[FailedEvents]:
        setting = settings.read()
        return failed_events.open_events(setting.database, str(setting.inbox), _KINDS[self.model])

    def _render(self, request: HttpRequest, page: str, context: dict[str, Any]) -> HttpResponse:
        request.current_app = self.admin_site.name
        actions = [action for action in _ACTIONS if self._may(request, action)]
        shared = {**self.admin_site.each_context(request), "opts": self.opts, "actions": actions}
        return TemplateResponse(request, f"admin/outbox_pipeline/{page}.html", shared | context)


def _find_selected(events: FailedEvents, wanted: DeadLetterFilter, request: HttpRequest) -> list[Entry]:
    """Return the selected entries. After a confirmation, only the confirmed entries are returned."""
    all_pages = request.POST.get("select_across") == "1"
    entries = events.find(
        replace(wanted, after=ListCursor() if all_pages else wanted.after, limit=MAX_CHANGED)
    )
    if "confirmed" in request.POST:
        positions = set(request.POST["confirmed"].split(","))  # Django limits the number of form fields
    elif all_pages:
        return entries
    else:
        positions = set(request.POST.getlist("_selected_action"))
    return [entry for entry in entries if str(entry["position"]) in positions]


def _summary(entry: Entry) -> dict[str, object]:
    return {
        "position": str(entry["position"]),  # a number would be localized
        "id": str(entry["event_id"]),
        "consumer": excerpt(entry["consumer"], _CELL_BYTES),
        "type": excerpt(entry["event_type"], _CELL_BYTES),
        "key": excerpt(_text(entry["key"]), _CELL_BYTES),
        "attempts": entry["attempts"],
        "last_failed_at": _for_templates(entry["last_failed_at"]),
        "error": excerpt(entry["error"], 2 * _CELL_BYTES),
    }


def _details(entry: Entry) -> dict[str, object]:
    payload = entry["payload"] or b""
    headers = (f"{_header_text(name)}: {_header_text(value)}" for name, value in entry["headers"])
    return _summary(entry) | {
        "type": excerpt(entry["event_type"]),
        "key": excerpt(_text(entry["key"])),
        "error": excerpt(entry["error"]),
        "record": escaped(f"{entry['topic']}/{entry['partition']}/{entry['offset']}")
        if entry["topic"]
        else "",
        "first_failed_at": _for_templates(entry["first_failed_at"]),
        "headers": "\n".join(map(excerpt, headers)),
        "payload": _escaped_lines(_text(payload[:MAX_SHOWN_BYTES])),
        "payload_bytes_not_shown": max(0, len(payload) - MAX_SHOWN_BYTES),
        "traceback": _escaped_lines(entry["traceback"] or ""),
    }


def _for_templates(moment: datetime) -> datetime:
    """Convert a time to TIME_ZONE, because templates do not convert times when USE_TZ is off."""
    return moment.astimezone()


def _text(value: bytes | None) -> str:
    return bytes(value or b"").decode("utf-8", "backslashreplace")


def _header_text(value: object) -> str:
    return value if isinstance(value, str) else json.dumps(value)


def _escaped_lines(text: str) -> str:
    return "\n".join(map(escaped, text.split("\n")))
