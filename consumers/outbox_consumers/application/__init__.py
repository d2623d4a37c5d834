"""Find a consumer application by `module:attribute`, and check, rewind, rename or split it.

The modules of this package implement the commands that take such a name: `check` tests a deployment, `rewind`
moves a group's positions back, `rename` moves the inbox's rows to another name, and `account` determines the
state of each event for `audit --inbox`, `inbox status` and `trace`.
"""

from __future__ import annotations

import importlib
import logging
import os
import sys
from types import ModuleType
from typing import TypeAlias

from outbox_connectors.errors import OutboxError
from outbox_consumers.consumer import Consumer
from outbox_consumers.durable.job_application import JobApplication
from outbox_consumers.errors import UsageError

Application: TypeAlias = Consumer | JobApplication
_DJANGO_SETTINGS = "DJANGO_SETTINGS_MODULE"
_LOGGERS = ("outbox_consumers", "outbox_connectors")


def load(reference: str) -> Application:
    """Import and return the Consumer, DurableInbox or Webhooks object given as `module:attribute`.

    Raises UsageError if the reference is invalid or the import fails. An OutboxError raised by the module
    itself, such as a refused setting or a wrong handler signature, propagates unchanged.

    If DJANGO_SETTINGS_MODULE is set, Django is set up first, so that the module can import models.
    """
    module_name, colon, attribute = reference.partition(":")
    if not colon or not module_name or not attribute:
        raise UsageError(f"{reference!r} is not module:attribute", remedy="use a name such as billing:app")
    module = _import_module(module_name)
    _enable_loggers()
    application = _attribute(module, attribute)
    if not isinstance(application, Application):
        raise UsageError(
            f"{reference} is a {type(application).__name__}, neither a Consumer nor a DurableInbox",
            remedy=_hint(module),
        )
    return application


def _import_module(name: str) -> ModuleType:
    try:
        _set_up_django()
        return importlib.import_module(name)
    except OutboxError:
        raise
    except ModuleNotFoundError as error:
        # Distinguish a wrong module name from a missing dependency of that module.
        if error.name is not None and (name == error.name or name.startswith(f"{error.name}.")):
            raise UsageError(
                f"no module named {error.name}",
                remedy="run the command in the module's folder, or set PYTHONPATH",
            ) from None
        raise UsageError(f"module {name} needs {error.name}, which is not installed") from error
    except Exception as error:
        if type(error).__module__ == "django.core.exceptions" and _DJANGO_SETTINGS not in os.environ:
            remedy = f"set {_DJANGO_SETTINGS}, or run this command through manage.py"
            raise UsageError(f"module {name} needs Django's settings", remedy=remedy) from error
        raise UsageError(f"module {name} cannot be imported: {type(error).__name__}: {error}") from error


def set_log_level(level: str) -> None:
    """Set the level of our own loggers, whatever the application has configured."""
    for name in _LOGGERS:
        logging.getLogger(name).setLevel(level)


def _enable_loggers() -> None:
    for name in _LOGGERS:
        logging.getLogger(name).disabled = False


def _set_up_django() -> None:
    registry = sys.modules.get("django.apps")
    if os.environ.get(_DJANGO_SETTINGS) and not (registry and registry.apps.ready):
        importlib.import_module("django").setup()


def _attribute(module: ModuleType, path: str) -> object:
    value: object = module
    for name in path.split("."):
        if not hasattr(value, name):
            raise UsageError(f"module {module.__name__} has no {path}", remedy=_hint(module))
        value = getattr(value, name)
    return value


def _hint(module: ModuleType) -> str:
    names = sorted(name for name, value in vars(module).items() if isinstance(value, Application))
    if not names:
        return f"{module.__name__} has no Consumer: define one with app = Consumer(...)"
    return "the applications in it are " + ", ".join(f"{module.__name__}:{name}" for name in names)
