"""Decide which values of a connector's configuration may be printed.

Any plug-in can take a secret under any name, so a value is printed only if its property is listed here. The
list covers Kafka Connect, Debezium's PostgreSQL connector, and their built-in transformations.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

from outbox_connectors.connector.config_view import View
from outbox_connectors.shared.text.masking import HIDDEN, is_literal, is_literal_secret, without_secret

_OF_CONNECT: Final = r"""
    name | connector\.(class|plugin\.version) | tasks\.max(\.enforce)? | config\.action\.reload
  | errors\.(tolerance|max\.retries|log\.(enable|include\.messages))
  | errors\.retry\.(timeout|delay\.(initial|max)\.ms)
  | errors\.deadletterqueue\.(topic\.(name|replication\.factor)|context\.headers\.enable)
  | exactly\.once\.support | offsets\.storage\.topic | offset\.flush\.(interval|timeout)\.ms
  | offset\.storage\.(file\.filename|topic)
  | transaction\.boundary(\.interval\.ms)? | topic\.creation\.(enable|groups)
  | topic\.creation\.[^.]+\.(
        include | exclude | partitions | replication\.factor | cleanup\.policy | compression\.type
      | (delete\.)?retention\.(ms|bytes) | max\.message\.bytes | min\.insync\.replicas | segment\.(ms|bytes))
  | (producer|consumer|admin)\.(override\.)?(
        acks | retries | batch\.size | buffer\.memory | client\.id | compression\.type | enable\.idempotence
      | (linger|max\.block|retry\.backoff|(delivery|request|transaction)\.timeout)\.ms | bootstrap\.servers
      | max\.(request\.size|in\.flight\.requests\.per\.connection) | partitioner\.(class|ignore\.keys)
      | interceptor\.classes | (key|value)\.serializer | security\.protocol | sasl\.mechanism
      | ssl\.(keystore|truststore)\.(location|type))
  | (key|value|header)\.converter(\.delegate\.converter\.type)?(\.(
        schemas\.(enable|cache\.size) | decimal\.format | replace\.null\.with\.default | plugin\.version
      | (converter\.)?encoding | auto\.register\.schemas | use\.latest\.version
      | (key|value)\.subject\.name\.strategy | apicurio\.registry\.(auto-register|find-latest)))?
"""
_OF_DEBEZIUM: Final = r"""
    database\.(hostname|port|user|dbname|server\.(name|id)|tcpKeepAlive|query\.timeout\.ms)
  | database\.ssl(mode|rootcert|cert|key|factory) | plugin\.name | read\.only | converters | post\.processors
  | (database\.history|schema\.history\.internal)\.kafka\.(topic|bootstrap\.servers)
  | slot\.(name|failover|drop[._]on[._]stop|max\.retries|retry\.delay\.ms|stream\.params)
  | publication\.(name|autocreate\.mode) | publish\.via\.partition\.root | replica\.identity\.autoset\.values
  | (database|schema|table|column|message\.prefix)\.((include|exclude)\.list|whitelist|blacklist)
  | table\.ignore\.builtin | message\.key\.columns | (column|datatype)\.propagate\.source\.type
  | column\.((mask\.with|truncate\.to)\.\d+\.chars|mask\.hash\..+)
  | (binary|decimal|hstore|interval|truncate|event\.\w+\.failure)\.handling\.mode | time\.precision\.mode
  | (field|schema)\.name\.adjustment\.mode | sanitize\.field\.names | schema\.refresh\.mode
  | include\.(schema\.(changes|comments)|unknown\.datatypes) | money\.fraction\.digits
  | (unavailable|toasted)\.value\.placeholder | tombstones\.on\.delete | extended\.headers\.enabled
  | skipped\.operations | skip\.messages\.without\.change | sourceinfo\.struct\.maker
  | source\.struct\.version | provide\.transaction\.metadata | transaction\.(topic|metadata\.factory)
  | topic\.(prefix|delimiter|naming\.strategy|cache\.size|heartbeat\.(prefix|name)|transaction)
  | heartbeat\.(interval\.ms|action\.query|topics\.prefix) | offset\.mismatch\.strategy
  | flush\.lsn\.source | lsn\.flush\.(mode|timeout\.(action|ms)) | guardrail\.collections\.(max|limit\.action)
  | max\.(batch\.size|queue\.size(\.in\.bytes)?) | (query|snapshot)\.fetch\.size
  | (poll|signal\.poll|status\.update|xmin\.fetch)\.interval\.ms | (snapshot|streaming)\.delay\.ms
  | (connection\.validation|executor\.shutdown|snapshot\.lock)\.timeout\.ms
  | retriable\.restart\.connector\.wait\.ms | internal\.log\.position\.check\.enable
  | internal\.custom\.retriable\.exception
  | snapshot\.((isolation|locking|query)\.)?mode(\.custom\.name|\.configuration\.based\..+)?
  | snapshot\.(max\.threads(\.multiplier)?|include\.collection\.list|tables\.order\.by\.row\.count)
  | snapshot\.(custom\.class|select\.statement\.overrides)
  | incremental\.snapshot\.(allow\.schema\.changes|chunk\.size|watermarking\.strategy)
  | signal\.(data\.collection|enabled\.channels|kafka\.(topic|bootstrap\.servers))
  | notification\.(enabled\.channels|sink\.topic\.name) | custom\.metric\.tags
"""
_OF_TRANSFORMATIONS: Final = r"""
    transforms | predicates | predicates\..+\.(type|pattern|name)
  | transforms\.[^.]+\.(
        type | predicate | negate | plugin\.version | (topic\.|key\.field\.)?(regex|replacement) | fields?
      | header | operation | include | exclude | renames | spec | key\.(enforce\.uniqueness|field\.name)
      | add\.(fields|headers)(\.prefix)? | drop\.tombstones | delete\.(tombstone\.)?handling\.mode
      | (topic|timestamp)\.format | target\.type | (static|topic|timestamp)\.field)
  | (transforms\.[^.]+\.)?(
        table\.(fields?|json\.payload)\..+ | (table|debezium)\.(expand\.json\.payload|op\.invalid\.behavior)
      | route\.(by\.field|topic\.(regex|replacement)|tombstone\.on\.empty\.payload)
      | tracing\.(span\.context\.field|operation\.name|with\.context\.field\.only))
"""
_HARMLESS: Final = re.compile(f"{_OF_CONNECT}|{_OF_DEBEZIUM}|{_OF_TRANSFORMATIONS}", re.VERBOSE)
# Properties that are harmless only in one form: a media type, or a URL without credentials or a query.
_HARMLESS_FORMS: Final = {
    r"transforms\.[^.]+\.value\.literal": r"(application|text)/[a-z.+-]+",
    r"(key|value)\.converter\.(schema|apicurio)\.registry\.url": r"https?://[\w.:/,-]+",
}
# Anyone who knows the salt of a hashed column can check guesses of the column's values.
_SALTED_NAME: Final = re.compile(r"^(column\.mask\.hash\..+?\.with\.salt\.).+", re.DOTALL)
# A shorter value is probably an ordinary word of the message, so it is only masked if it is a known secret.
_SHORTEST_QUOTED: Final = 8
# Likely passwords that also occur in the error messages from which we diagnose failures.
_WORDS_OF_ERRORS: Final = (
    *("administrator", "authentication", "connection", "logical", "owner", "permission"),
    *("publication", "replication", "server", "superuser", "system"),
)


def shown(key: str, value: str) -> str:
    """Return a Debezium property's value for display, or `***` unless it is known to be harmless."""
    has_harmless_form = any(
        re.fullmatch(name, key) and re.fullmatch(form, value) for name, form in _HARMLESS_FORMS.items()
    )
    if has_harmless_form or _HARMLESS.fullmatch(key):
        return without_secret(key, value)
    return _hidden(value)


def shown_name(key: str) -> str:
    """Return a property's name for display, masking the salt in the name of a column hash property."""
    return _SALTED_NAME.sub(rf"\g<1>{HIDDEN}", key)


def with_shown_names(config: Mapping[str, str]) -> dict[str, str]:
    """Apply `shown_name` to every property name, adding asterisks to keep the masked names unique."""
    renamed: dict[str, str] = {}
    for key, value in config.items():
        name = shown_name(key)
        while name in renamed:
            name += "*"
        renamed[name] = value
    return renamed


def shown_config(config: Mapping[str, str]) -> dict[str, str]:
    """Return a connector's configuration for display, with possible secrets masked."""
    return with_shown_names(shown_values(config))


def shown_values(config: Mapping[str, str]) -> dict[str, str]:
    """Mask a configuration's values, but not its property names.

    Unless the connector is Debezium's PostgreSQL connector, only `connector.class` and `name` are shown.
    """
    is_known = View(config).reads_postgres
    return {
        key: shown(key, value) if is_known or key in ("connector.class", "name") else _hidden(value)
        for key, value in config.items()
    }


def shown_message(text: str, config: Mapping[str, str]) -> str:
    """Mask the potentially secret values of `config` in a plug-in's message.

    A secret is not masked if it equals a displayed value, such as the user name, or a word in a property
    name. The mask itself would reveal such a secret, as in "*** authentication failed". It would also hide
    the cause from the code that parses the message.
    """
    printed = set(shown_config(config).values())
    printed.update(word for key in config for word in shown_name(key).split("."))

    for key, value in sorted(config.items(), key=lambda entry: -len(entry[1])):
        text = text.replace(key, shown_name(key))
        if value in printed or not value.strip():
            continue

        words = r"\s+".join(map(re.escape, value.split()))  # a message may have been joined into one line
        if value in _WORDS_OF_ERRORS:
            words = rf"(?<!\w ){words}(?! \w)"  # not as a word of a sentence
        if len(value) >= _SHORTEST_QUOTED or is_literal_secret(key, value):
            # A password such as "debezium" must not be found within the name of a Java class.
            text = re.sub(rf"(?<!\w)(?<!\w\.){words}(?!\.?\w)", HIDDEN, text)
        else:
            text = text.replace(f" {value} for configuration {key}", f" {HIDDEN} for configuration {key}")
    return text


def _hidden(value: str) -> str:
    return HIDDEN if is_literal(value) else value
