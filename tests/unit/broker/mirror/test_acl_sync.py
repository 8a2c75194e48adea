"""Copied ACLs give a source control over the mirrored resources, and over nothing else."""

from types import SimpleNamespace as Fields

import pytest

from odradek.broker.client.errors import ClientError
from odradek.broker.metadata.access import AclTable
from odradek.broker.metadata.image import MIRROR_TOPIC_RESOURCE
from odradek.broker.mirror import acls
from odradek.broker.mirror.model import MirrorState, MirrorTopic
from odradek.broker.security.acl import Acl, AclOperation, AclPermissionType, PatternType, ResourceType
from odradek.config.mirror import parse_mirror_config
from odradek.protocol.messages.list_groups import ListedGroup

TOPICS = ("a1", "a2", "b")


def parse(text):
    """Parse "allow topic name". A name that ends with "+" is a prefix."""
    permission, kind, name = text.split()
    pattern = ResourceType[kind.upper()], name.rstrip("+"), PatternType.PREFIXED if "+" in name else PatternType.LITERAL
    return Acl(*pattern, "User:u", "*", AclOperation.READ, AclPermissionType[permission.upper()])


class Clusters:
    """A source, and the controller of a destination that records its ACLs after each operation."""

    broker_ids = (1,)

    def __init__(self):
        self.stored, self.history, self.source_acls = AclTable({}), [], []
        self.image = Fields(access=Fields(acls=self.stored), configs={}, features={}, topics_by_id={bytes(16): "topic"})
        for name in TOPICS:
            self.set_state(name, MirrorState.MIRRORING)

    def set_state(self, name, state):
        self.image.configs[MIRROR_TOPIC_RESOURCE, name] = MirrorTopic(name, "m", state, bytes(16), b"", ()).encode()

    async def metadata(self, topics):
        return Fields(topics=[])

    async def request(self, node_id, message):
        resources = [Fields(**acl._asdict(), acls=[acl]) for acl in self.source_acls]
        return Fields(error_code=0, resources=resources, groups=[ListedGroup(group_id=g) for g in ("g1", "other", "*")])

    async def execute(self, planner, size):
        records, result, *_ = planner(self.image)
        for record in records:
            if record.id in self.stored:
                self.stored.remove(record.id)
            else:
                self.stored.add(record.id, Acl(*(getattr(record, field) for field in Acl._fields)))
        self.history.append(set(self.stored.values()))
        return result

    async def sync(self, *source_acls, groups=".*"):
        self.source_acls = source_acls
        configs = {"bootstrap.servers": "s", "mirror.topics.include": ".*", "mirror.groups.include": groups}
        await acls.sync_acls(self, parse_mirror_config(configs), TOPICS, self, "m")
        return sorted(self.stored.values())


@pytest.mark.parametrize(
    ("groups", "source", "copies"),
    [
        (".*", ["allow topic b", "allow topic a", "allow topic local", "allow topic *+"], ["allow topic b"]),
        (".*", ["allow topic a+"], ["allow topic a1", "allow topic a2"]),
        (".*", ["deny topic *"], ["deny topic a1", "deny topic a2", "deny topic b"]),
        (".*", ["allow cluster kafka-cluster", "allow transactional_id *", "allow user *"], []),
        (".*", ["allow group *", "deny group x+"], ["allow group *", "deny group x+"]),
        ("g.*", ["allow group g2", "deny group g+"], ["allow group g2", "deny group g1", "deny group g2"]),
        ("[^o]*", ["allow group *", "allow group other"], ["allow group g1"]),
        ("", ["allow group *", "allow group g1"], []),
    ],
)
async def test_acls_are_narrowed_to_the_mirrored_resources(groups, source, copies):
    clusters = Clusters()
    for _ in range(2):
        assert await clusters.sync(*map(parse, source), groups=groups) == sorted(map(parse, copies))
    assert len(clusters.history) <= 1
    assert await clusters.sync(groups=groups) == []


async def test_local_acls_and_those_of_promoted_topics_are_kept():
    clusters = Clusters()
    clusters.stored.add(b"local", parse("allow topic a1"))
    await clusters.sync(parse("allow topic *"))
    clusters.set_state("b", MirrorState.STOPPED)
    assert await clusters.sync(parse("deny topic b")) == [parse("allow topic a1"), parse("allow topic b")]


async def test_an_allow_never_exists_without_its_deny(monkeypatch):
    monkeypatch.setattr(acls, "CHANGES_PER_OPERATION", 1)
    clusters, allow, deny = Clusters(), parse("allow topic b"), parse("deny topic b")
    with pytest.raises(ClientError):
        await clusters.sync(allow, deny._replace(host="not/a/network"))
    await clusters.sync(allow, deny)
    await clusters.sync()
    assert clusters.history == [{deny}, {allow, deny}, {deny}, set()]


async def test_the_size_of_the_copies_is_bounded():
    clusters, acl = Clusters(), parse("allow topic *")
    with pytest.raises(ClientError):
        await clusters.sync(*(acl._replace(principal=f"User:{number:30000}") for number in range(200)))
    assert not clusters.stored
