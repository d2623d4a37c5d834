"""Convert librdkafka connection failures and missing ACLs to one-line errors with a remedy."""

from __future__ import annotations

from outbox_connectors.errors import AccessDenied, LoginFailed, Unreachable


def failed_connection(code: str, message: str, where: str, *, setting: str) -> Unreachable:
    """Build an Unreachable or LoginFailed error from the name (`code`) and message of a KafkaError.

    `setting` is the configuration key that holds the client's properties.
    """
    cause = _without_counters(message)
    if "AUTHENTICATION" in code:
        by_token = "token" in cause.lower()
        names = (
            "sasl.oauthbearer.* or oauth_cb"
            if by_token
            else "sasl.username, sasl.password and sasl.mechanism"
        )
        return LoginFailed(f"the login failed: {cause}", where=where, remedy=f"check {names} in {setting}")
    if "certificate verify failed" in cause:  # librdkafka does not say which of the checks failed
        return Unreachable(
            "TLS failed: the broker's certificate cannot be verified",
            where=where,
            remedy=f"check ssl.ca.location in {setting}, that no certificate has expired, and that the "
            "broker's certificate is for this host name",
        )
    if code == "_SSL" or "SSL" in cause:
        remedy = f"check security.protocol and ssl.ca.location in {setting}"
    else:
        remedy = f"check bootstrap.servers in {setting} and that the broker is running"
    return Unreachable(f"Kafka does not answer: {cause}", where=where, remedy=remedy)


def missing_acl(operation: str, resource: str, where: str = "") -> AccessDenied:
    """Build the error for an operation that Kafka denies on a resource, such as READ on `topic orders`."""
    return AccessDenied(
        f"Kafka denies access to {resource}", where=where, remedy=f"grant this user {operation} on it"
    )


def _without_counters(message: str) -> str:
    """Return a message in one line, without librdkafka's counters and thread names."""
    words = message.partition(" (after ")[0]
    head, separator, tail = words.partition("]: ")
    return " ".join((tail if separator and head.startswith("[") else words).split())
