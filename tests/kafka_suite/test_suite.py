"""A sample of Kafka's own tests, and the checks that keep the published results true."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.kafka_suite import expectations
from tests.kafka_suite.__main__ import DOCUMENT
from tests.support.brokers.process import ROOT
from tests.support.runner.sweeps import sampled

PASSING_SAMPLE = (
    "AuthorizerIntegrationTest.testAuthorizationWithTopicExisting",
    "ClientQuotasRequestTest.testAlterClientQuotasRequest",
    "LeaderElectionCommandTest.testPreferredReplicaElection",
    "OffsetCommitRequestTest.testOffsetCommitWithNewConsumerGroupProtocol",
    "ReassignPartitionsCommandTest.testReassignment",
    "SaslClientsWithInvalidCredentialsTest.testKafkaAdminClientWithAuthenticationFailure",
    "SslProducerSendTest.testSendOffset",
    "TransactionsTest.testFencingOnCommit",
)
FAILING_SAMPLE = ("MinInSyncReplicasConfigTest.*",)


@pytest.mark.jvm
@pytest.mark.external
@pytest.mark.timeout(900)
def test_sample_has_the_expected_results(tmp_path: Path):
    command = [sys.executable, "-m", "tests.kafka_suite", "--jobs=1", f"--directory={tmp_path}"]
    passing = sampled(PASSING_SAMPLE, one_in=2)
    run = subprocess.run([*command, *passing, *FAILING_SAMPLE], cwd=ROOT, capture_output=True, text=True, check=False)
    assert run.returncode == 0, run.stdout + run.stderr
    assert f"\n{len(passing)} passed, {len(FAILING_SAMPLE)} failed as expected" in run.stdout


@pytest.mark.parametrize(
    ("failures", "error", "is_expected"),
    [
        ([], None, True),
        (["timed out"], None, False),
        ([], "Kerberos", False),
        (["no Kerberos"], "Kerberos", True),
        (["no Kerberos", "timed out"], "Kerberos", False),
    ],
)
def test_only_the_expected_result_is_accepted(failures: list[str], error: str | None, is_expected: bool):
    expectation = error and expectations.Expectation("feature", "Needs Kerberos.", ["A.b"], error)
    assert (expectations.check(failures, expectation) == "") == is_expected


def test_published_results_have_every_reason_and_match_the_readme():
    document = DOCUMENT.read_text()
    assert [entry.reason for entry in expectations.load() if entry.reason not in document] == [], "run: make test-kafka"
    assert re.findall(r"[\d,]+ of the [\d,]+", document)[0] in (ROOT / "README.md").read_text()
