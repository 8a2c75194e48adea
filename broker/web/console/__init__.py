"""The console: reads broker state and renders it as HTML or JSON."""

from enum import StrEnum

ASSET_CONTENT_TYPES = {
    "/style.css": "text/css; charset=utf-8",
    "/live.js": "text/javascript; charset=utf-8",
    "/icon.svg": "image/svg+xml",
}
"""The files in `assets/`, by path."""
LOGIN_PATH, LOGOUT_PATH = "/login", "/logout"


class PagePath(StrEnum):
    """The routes of the read-only pages. "*" stands for a topic name or group id."""

    OVERVIEW = "/"
    STATUS = "/status.json"
    BROKER = "/broker"
    CONNECT = "/connect"
    TOPICS = "/topics"
    TOPIC = "/topics/*"
    RETENTION = "/topics/*/retention"
    RECORDS = "/topics/*/records"
    RECORD = "/topics/*/record"
    GROUPS = "/groups"
    GROUP = "/groups/*"
    DISKS = "/disks"
    MIRRORS = "/mirrors"
    SCHEMAS = "/schemas"
    SCHEMA = "/schema"
    ACLS = "/acls"
    USERS = "/users"


class FormPath(StrEnum):
    """The routes of the pages that also accept POST."""

    NEW_TOPIC = "/new-topic"
    DELETE_TOPIC = "/topics/*/delete"
    DELETED_TOPICS = "/deleted-topics"
    PRODUCE = "/topics/*/produce"
    SETTINGS = "/topics/*/settings"
    RESET_OFFSETS = "/groups/*/reset-offsets"
    SKIP_RECORD = "/groups/*/skip"
    DELETE_GROUP = "/groups/*/delete"
    DELETE_RECORDS = "/topics/*/delete-records"
    ADD_PARTITIONS = "/topics/*/add-partitions"
    NEW_SCHEMA = "/new-schema"
    NEW_ACL = "/new-acl"
    DELETE_ACL = "/delete-acl"
    NEW_USER = "/new-user"
    USER = "/user"
    DELETE_USER = "/delete-user"
