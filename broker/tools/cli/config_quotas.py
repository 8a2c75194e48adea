"""`odradek configs` for user, client and IP quotas and for SCRAM credentials.

Passwords are salted and hashed locally and never sent to the broker (RFC 5802).
"""

from __future__ import annotations

import re
from argparse import Namespace
from typing import Any

from odradek.broker.admin.client import BlockingAdminClient, run_blocking
from odradek.broker.admin.credentials import alter_credentials, describe_accounts
from odradek.broker.admin.operator import Operator
from odradek.broker.client.client import ClusterClient
from odradek.broker.client.errors import raise_for_error
from odradek.broker.security.scram import MIN_ITERATIONS, SCRAM_MECHANISMS
from odradek.broker.tools.cli.config_entities import CLIENTS, DEFAULT_ENTITY_NAME, IPS, USERS, ConfigEntity
from odradek.broker.tools.cli.errors import CommandError
from odradek.broker.tools.cli.output import print_json
from odradek.broker.tools.dump.json_converter import format_java_double
from odradek.protocol.messages.alter_client_quotas import (
    AlterClientQuotasRequest,
    OpData,
    RequestEntityData,
    RequestEntryData,
)
from odradek.protocol.messages.describe_client_quotas import ComponentData, DescribeClientQuotasRequest

CREDENTIAL_PATTERN = re.compile(r"(?:iterations=(-?[0-9]*),)?password=(.*)")

PROTOCOL_ENTITY_TYPES = {USERS: "user", CLIENTS: "client-id", IPS: "ip"}
ENTITY_LABELS = {"user": "user-principal", "client-id": "client-id", "ip": "ip"}
CLIENT_QUOTA_KEYS = ("producer_byte_rate", "consumer_byte_rate", "request_percentage", "controller_mutation_rate")
IP_QUOTA_KEYS = ("connection_creation_rate",)
MATCH_EXACT, MATCH_DEFAULT, MATCH_ANY = 0, 1, 2


def _parse_credential(mechanism: str, text: str) -> tuple[str, int]:
    match = CREDENTIAL_PATTERN.fullmatch(text)
    if match is None or re.search(r",\s*iterations=[0-9]+$", match[2]):  # it would become part of the password
        raise CommandError(f"Invalid credential property {mechanism}: expected [iterations=4096,password=…]")
    if not match[2]:  # the broker receives only a hash, so it cannot check this
        raise CommandError(f"The {mechanism} password must not be empty")
    iterations = MIN_ITERATIONS if match[1] in (None, "", "-1") else int(match[1])
    if iterations < MIN_ITERATIONS:
        raise CommandError(
            f"Iterations {iterations} is less than the minimum {MIN_ITERATIONS} required for {mechanism}"
        )
    return match[2], iterations


def describe(client: ClusterClient, entities: list[ConfigEntity], options: Namespace) -> None:
    """Print the entities' quotas, and also SCRAM credentials if the command selects just one named
    user or all users.
    """
    entries = _describe_quotas(client, entities)
    credentials = []
    if not any(entity.type != USERS or entity.name == DEFAULT_ENTITY_NAME for entity in entities):
        credentials = run_blocking(describe_accounts(Operator(BlockingAdminClient(client)), entities[0].name))
    if options.json:
        quotas = [{"entity": names, "quotas": values} for names, values in entries]
        print_json(
            {
                "quotas": quotas,
                "credentials": [
                    {"user": user, **iterations_by_mechanism} for user, iterations_by_mechanism in credentials
                ],
            }
        )
        return
    for names, values in entries:
        entity_label = ", ".join(
            f"the default {ENTITY_LABELS[type_]}"
            if names[type_] is None
            else f"{ENTITY_LABELS[type_]} '{names[type_]}'"
            for type_ in ENTITY_LABELS
            if type_ in names
        )
        print(
            f"Quota configs for {entity_label} are "
            f"{', '.join(f'{key}={format_java_double(values[key])}' for key in values)}"
        )
    for user, iterations_by_mechanism in credentials:
        formatted = ", ".join(f"{mechanism}=iterations={count}" for mechanism, count in iterations_by_mechanism.items())
        print(f"SCRAM credential configs for user-principal '{user}' are {formatted}")


def alter(
    client: ClusterClient, entities: list[ConfigEntity], configs_to_set: dict[str, str], keys_to_delete: list[str]
) -> None:
    """Atomically set and delete either quotas or a user's SCRAM credentials."""
    is_scram = any(key in SCRAM_MECHANISMS for key in (*configs_to_set, *keys_to_delete))
    _check_keys(entities, configs_to_set, "added")
    _check_keys(entities, keys_to_delete, "deleted")
    if is_scram and any(key not in SCRAM_MECHANISMS for key in (*configs_to_set, *keys_to_delete)):
        raise CommandError("Quotas and SCRAM credentials cannot be altered in the same command")
    if is_scram:
        passwords = {mechanism: _parse_credential(mechanism, text) for mechanism, text in configs_to_set.items()}
        operator, name, node_id = (
            Operator(BlockingAdminClient(client)),
            entities[0].name or "",
            client.find_controller(),
        )
        run_blocking(alter_credentials(operator, "alter_credentials", name, passwords, keys_to_delete, node_id=node_id))
        return
    current_quotas = _describe_quotas(client, entities)
    unknown_keys = [key for key in keys_to_delete if not any(key in values for _, values in current_quotas)]
    if unknown_keys:
        raise CommandError(f"Invalid config(s): {','.join(unknown_keys)}")
    entry = RequestEntryData(
        entity=[
            RequestEntityData(entity_type=PROTOCOL_ENTITY_TYPES[entity.type], entity_name=entity.name or None)
            for entity in entities
        ],
        ops=[OpData(key=key, value=_parse_quota_value(key, value)) for key, value in configs_to_set.items()]
        + [OpData(key=key, remove=True) for key in keys_to_delete],
    )
    request = AlterClientQuotasRequest(entries=[entry])
    for result in client.request_results(request, "entries", broker=client.find_controller()):
        raise_for_error(result.error_code, result.error_message)


def _check_keys(entities: list[ConfigEntity], keys: Any, operation: str) -> None:
    """Reject config keys that are not valid for the entity types."""
    types = {entity.type for entity in entities}
    if types == {IPS}:
        unknown_keys = [key for key in keys if key not in IP_QUOTA_KEYS]
        allowed_description, entity_type = "connection quota configs", IPS
    elif types == {USERS}:
        unknown_keys = [key for key in keys if key not in CLIENT_QUOTA_KEYS and key not in SCRAM_MECHANISMS]
        allowed_description, entity_type = "quota and SCRAM credential configs", USERS
        if entities[0].name == DEFAULT_ENTITY_NAME and any(key in SCRAM_MECHANISMS for key in keys):
            raise CommandError("--entity-default and --user-defaults cannot be used with SCRAM credentials")
    else:
        unknown_keys = [key for key in keys if key not in CLIENT_QUOTA_KEYS]
        allowed_description, entity_type = "quota configs", CLIENTS
    if unknown_keys:
        raise CommandError(
            f"Only {allowed_description} can be {operation} for '{entity_type}'. Unexpected config names: "
            f"{','.join(unknown_keys)}"
        )


def _describe_quotas(
    client: ClusterClient, entities: list[ConfigEntity]
) -> list[tuple[dict[str, str | None], dict[str, float]]]:
    """Return a sorted list with a (names, quotas) pair for each matching entity that has quotas.

    An example is `({"user": "alice"}, {"producer_byte_rate": 1024.0})`. The default entity has the name None.
    """
    components = []
    for entity in entities:
        match_type = (
            MATCH_ANY if entity.name is None else MATCH_DEFAULT if entity.name == DEFAULT_ENTITY_NAME else MATCH_EXACT
        )
        components.append(
            ComponentData(
                entity_type=PROTOCOL_ENTITY_TYPES[entity.type], match_type=match_type, match=entity.name or None
            )
        )
    response = client.request_with_retries(DescribeClientQuotasRequest(components=components, strict=True))
    raise_for_error(response.error_code, response.error_message)
    quotas = []
    for entry in response.entries or ():
        names = {component.entity_type: component.entity_name for component in entry.entity}
        quotas.append((names, dict(sorted((quota.key, quota.value) for quota in entry.values))))
    return sorted(quotas, key=lambda quota: [(type_, name or "") for type_, name in sorted(quota[0].items())])


def _parse_quota_value(key: str, text: str) -> float:
    try:
        return float(text)
    except ValueError as error:
        raise CommandError(f"Cannot parse quota configuration value for {key}: {text}") from error
