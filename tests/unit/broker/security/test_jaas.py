"""Parsing of sasl.jaas.config and JAAS files."""

import pytest

from odradek.broker.security.jaas import JaasEntry, JaasError, parse_jaas_config, parse_jaas_file


@pytest.mark.parametrize(
    ("text", "options"),
    [
        ("a.B required;", {}),
        ('a.B REQUISITE x=y user_a-b.c = "p; //=" ;', {"x": "y", "user_a-b.c": "p; //="}),
        ("""a.B optional "user_a,b"='say "hi"' user_üser="";""", {"user_a,b": 'say "hi"', "user_üser": ""}),
        (r'a.B sufficient x="\"\\\t\101\q";', {"x": '"\\\tAq'}),
        ('/* a\nb */ a.B required // x="1"\n y="2" y="3";', {"y": "3"}),
    ],
)
def test_entry(text: str, options: dict[str, str]) -> None:
    assert parse_jaas_config(text) == JaasEntry("a.B", options)


@pytest.mark.parametrize(
    "text",
    [
        "",
        "a.B hunter2;",
        'a.B required x="hunter2"',
        'a.B required x="hunter2;',
        "a.B required x=hunter2!;",
        "a.B required hunter2;",
        "a.B required x=;",
        "a.B required; a.B required x=hunter2;",
        "a.B required; /* hunter2",
    ],
)
def test_malformed_entry_is_rejected_without_quoting_it(text: str) -> None:
    with pytest.raises(JaasError) as error:
        parse_jaas_config(text)
    assert "hunter2" not in str(error.value)


def test_file_has_sections_of_entries() -> None:
    sections = parse_jaas_file('KafkaServer {\n A required x="hunter2";\n B optional;\n};\nl.KafkaServer { };')
    assert sections == {"KafkaServer": [JaasEntry("A", {"x": "hunter2"}), JaasEntry("B", {})], "l.KafkaServer": []}
    assert "hunter2" not in repr(sections)


@pytest.mark.parametrize("text", ["S {\n A required; }", "S {\n A required };", "S {};\nS {};", "S {\n A required;"])
def test_malformed_file_error_has_the_line_number(text: str) -> None:
    with pytest.raises(JaasError, match="line 2"):
        parse_jaas_file(text)
