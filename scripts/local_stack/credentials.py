"""The certificates, keys and user lists of a secured stack. They are created once, at its first start."""

from __future__ import annotations

import json
import shutil

from local_stack import certificates, oidc
from local_stack.instance import Instance
from local_stack.processes import replace

ADMIN = "admin"  # Kafka's superuser, and the user of Connect's REST API
WORKER = "connect"  # the Connect worker as a user of Kafka
CLIENT_ROLES = ("postgres", "shop_cdc", "shop_app", "billing_app")
REST_USERS = "connect-users.properties"


def create_missing(instance: Instance) -> None:
    """Create the credentials unless they exist. An interrupted run is repeated from its start."""
    if instance.tls.exists():
        return
    passwords = instance.passwords()
    replace(instance.config(REST_USERS), f"{ADMIN}={passwords['rest']}\n", mode=0o600)
    replace(instance.config(oidc.CLIENTS), json.dumps(kafka_users(instance)), mode=0o600)
    draft = instance.tls.with_suffix(".new")
    shutil.rmtree(draft, ignore_errors=True)
    draft.mkdir(mode=0o700)
    certificates.create_authority(draft)
    certificates.issue_server(draft, passwords["keystore"])
    for role in CLIENT_ROLES:
        certificates.issue_client(draft, role)
    oidc.create_signing_key(draft)
    draft.rename(instance.tls)


def kafka_users(instance: Instance) -> dict[str, str]:
    """Return Kafka's users with their SCRAM passwords, which are also their OIDC client secrets."""
    passwords = instance.passwords()
    return {ADMIN: passwords["kafka"], WORKER: passwords["worker"]}


def template_values(instance: Instance) -> dict[str, object]:
    """Return the values of the names in the *-secured templates; none for a stack that is not secured."""
    if not instance.secured:
        return {}
    return {
        "tls": instance.tls,
        "token_url": oidc.token_url(instance),
        "key_set_url": oidc.key_set_url(instance),
        **{f"{name}_password": value for name, value in instance.passwords().items()},
    }
