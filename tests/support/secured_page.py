"""Read docs/how-to/deploy/secure.md, so that tests run what it says."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Any

import yaml

from local_stack.acls import Acl
from support import pages

PAGE = pages.read("how-to/deploy/secure")
TOKEN_LOGINS = {"oidc": "Tokens from an OIDC server", "oauth_cb": "Tokens from your own code"}
LOGINS = ("scram", *TOKEN_LOGINS)


@dataclass(frozen=True, slots=True)
class CommandRights:
    """A row of the table of rights."""

    role: str
    acls: frozenset[Acl]


def block(heading: str, language: str) -> str:
    """Return the first block of a language after a heading."""
    return PAGE.split(f"# {heading}\n")[1].split(f"```{language}\n")[1].split("```")[0]


def definition(login: str) -> dict[str, Any]:
    """Return the definition, with one of LOGINS for Kafka."""
    document: dict[str, Any] = yaml.safe_load(block("The definition", "yaml"))
    if login in TOKEN_LOGINS:
        client = document["kafka"]["client"]
        del client["sasl.username"], client["sasl.password"]
        client |= yaml.safe_load(block(TOKEN_LOGINS[login], "yaml"))
    return document


def consumer(login: str) -> str:
    """Return billing.py, with one of LOGINS for Kafka."""
    code = block("The consumer", "python")
    if login not in TOKEN_LOGINS:
        return code
    properties = "".join(
        f"{key!r}: {'kafka_login.oauth_cb' if key == 'oauth_cb' else f'os.path.expandvars({value!r})'},\n"
        for key, value in yaml.safe_load(block(TOKEN_LOGINS[login], "yaml")).items()
    )
    return "import kafka_login\n" + re.sub(r'( +"sasl\..*\n)+', properties, code)


def acls_in(text: str) -> frozenset[Acl]:
    """Parse ACLs as the table writes them."""
    return frozenset(
        Acl(operation, resource.upper().replace(" ", "_"), name)
        for operations, resource, name in re.findall(r"([A-Z][A-Z_, ]+) on ([a-z ]+) `(.+?)`", text)
        for operation in operations.split(", ")
    )


def rights_of(command: str) -> CommandRights:
    """Return the most specific row for a command line."""
    return RIGHTS[max((name for name in RIGHTS if command.startswith(name)), key=len)]


RIGHTS = {
    command: CommandRights(role, acls_in(acls))
    for commands, role, acls in re.findall(r"^\| (`.+`) \| `(\w+)` \| (.+) \|$", PAGE, re.M)
    for command in re.findall(r"`(.+?)`", commands)
}
