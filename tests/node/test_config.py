from __future__ import annotations

import dataclasses
import re
from itertools import permutations
from pathlib import Path

import pytest
from click.testing import CliRunner

from cute_logger.commands.cli.node.start import node
from cute_logger.node.config import SETTINGS, ConfigError, NodeConfig
from cute_logger.node.config_sources import load_config, non_default_settings
from cute_logger.node.replica_settings import replica_config
from cute_logger.node.stream_settings import complete_stream_config
from cute_logger.replication.config import Limits, Timing
from cute_logger.replication.levels import BASE_LEVEL, NEWEST_LEVEL

FLAGS = {"id": "n1", "data": "/tmp/n1", "cluster": "n1=127.0.0.1:9101"}


def load(environment: dict[str, str] | None = None, /, **flags: object) -> NodeConfig:
    return load_config(FLAGS | flags, environment or {})


def file(folder: Path, text: str) -> str:
    path = folder / "node.toml"
    path.write_text(text)
    return str(path)


def test_the_table_has_exactly_the_fields_of_the_config() -> None:
    assert sorted(SETTINGS) == sorted(field.name for field in dataclasses.fields(NodeConfig))


def test_the_replica_gets_its_settings_and_has_the_same_defaults() -> None:
    default = replica_config(load())
    assert (default.timing, default.limits) == (Timing(), Limits())

    named = {row.replica for row in SETTINGS.values()} - {None}
    assert named <= {field.name for part in (Timing, Limits) for field in dataclasses.fields(part)}

    changed = replica_config(load(append_period="50ms", disk_reserve="1GiB"))
    assert (changed.timing.append_period_s, changed.limits.disk_reserve_bytes) == (0.05, 1 << 30)


def test_feature_level_max_reaches_the_replica_from_each_source(tmp_path: Path) -> None:
    assert replica_config(load()).held_level is None
    for config in (
        load(feature_level_max=str(BASE_LEVEL)),
        load({"CUTE_FEATURE_LEVEL_MAX": str(BASE_LEVEL)}),
        load(config=file(tmp_path, f"feature_level_max = {BASE_LEVEL}")),
    ):
        assert replica_config(config).held_level == BASE_LEVEL


@pytest.mark.parametrize(
    ("value", "reason"),
    [
        (BASE_LEVEL - 1, f"expected at least {BASE_LEVEL}, .* first complete that upgrade"),
        (NEWEST_LEVEL, f"{NEWEST_LEVEL} holds nothing, .* set {BASE_LEVEL}, "),
        (NEWEST_LEVEL + 1, f"{NEWEST_LEVEL + 1} holds nothing, .* set {BASE_LEVEL}, "),
        ("0.17.0", "expected a feature level"),
        (True, "expected a feature level"),
    ],
)
def test_feature_level_max_must_be_a_level_that_this_build_can_hold(
    value: object, reason: str
) -> None:
    with pytest.raises(ConfigError, match=rf"feature_level_max \(flag\): {reason}"):
        load(feature_level_max=value)


def test_three_settings_are_enough() -> None:
    config = load()
    assert config.id == "n1"
    assert config.cluster == {"n1": ("127.0.0.1", 9101)}
    assert config.raft == ("127.0.0.1", 9101)
    assert config.http_url == "http://127.0.0.1:8101"


@pytest.mark.parametrize("name", ["id", "data", "cluster"])
def test_missing_setting_error_names_its_flag_and_variable(name) -> None:
    with pytest.raises(ConfigError, match=f"{name}: missing.*--{name}.*CUTE_{name.upper()}"):
        load(**{name: None})


def test_precedence_is_flag_environment_file_default(tmp_path) -> None:
    path = file(tmp_path, 'log_level = "debug"')
    environment = {"CUTE_LOG_LEVEL": "warning"}

    assert load().log_level == "info"
    assert load(config=path).log_level == "debug"
    assert load(environment, config=path).log_level == "warning"
    assert load(environment, config=path, log_level="error").log_level == "error"


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_config_file_is_read_in_common_editor_formats(tmp_path, encoding) -> None:
    path = tmp_path / "node.toml"
    path.write_bytes('log_level = "debug"\r\nhttp_hosts = "a.example"\r\n'.encode(encoding))
    assert load(config=str(path)).log_level == "debug"


def test_unquoted_string_error_suggests_quotes(tmp_path) -> None:
    with pytest.raises(ConfigError, match=r"line 2, column 8.*strings need quotes"):
        load(config=file(tmp_path, 'id = "n1"\ndata = /var/lib/cute'))


def test_keyword_values_ignore_case_and_whitespace(tmp_path) -> None:
    path = file(tmp_path, 'log_level = " INFO "\nlog_format = "Json"\njoin = "on"\ninsecure = 1')
    config = load(config=path)
    assert (config.log_level, config.log_format) == ("info", "json")
    assert config.join
    assert config.insecure
    assert load({"CUTE_LOG_LEVEL": "WARN\r\n", "CUTE_JOIN": "TRUE"}).log_level == "warning"
    assert complete_stream_config({"cleanup.policy": "Delete, Compact"})["cleanup.policy"] == (
        "compact,delete"
    )


def test_a_tilde_is_the_home_folder_in_every_path(tmp_path, monkeypatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    (tmp_path / "node.toml").write_text('root_token_file = "~/token"')
    config = load(
        {"CUTE_TLS_CA": "~/ca.pem"},
        config="~/node.toml",
        data="~/data",
        tls_cert="~/c",
        tls_key="~/k",
    )
    paths = config.data, config.root_token_file, config.tls_ca, config.tls_cert, config.tls_key
    assert paths == tuple(f"{tmp_path}/{name}" for name in ("data", "token", "ca.pem", "c", "k"))


@pytest.mark.parametrize("place", ["s3:/data", "s3://data", "nas:/data", "me@nas:data", r"C:\data"])
def test_data_folder_must_be_a_local_path(place) -> None:
    with pytest.raises(ConfigError, match=r"data .*not a local path"):
        load(data=place)


def test_config_file_supports_every_value_type(tmp_path) -> None:
    path = file(
        tmp_path,
        """
        id = "n2"
        data = "/tmp/n2"
        http = "[::1]:8102"
        insecure = true
        drain_timeout = "2s"
        body_bytes_max = 65536
        bodies_bytes_max = "40MiB"
        [cluster]
        n1 = "127.0.0.1:9101"
        n2 = "127.0.0.1:9102"
        """,
    )

    config = load_config({"config": path}, {})

    assert config.raft == ("127.0.0.1", 9102)
    assert config.http_url == "http://[::1]:8102"
    assert config.peers == {"n1": ("127.0.0.1", 9101)}
    assert config.drain_timeout == 2000
    assert config.body_bytes_max == 65536
    assert config.bodies_bytes_max == 40 * 1024**2


def test_the_environment_names_the_file(tmp_path) -> None:
    path = file(tmp_path, 'log_format = "json"')
    assert load({"CUTE_CONFIG": path}).log_format == "json"


def test_unknown_config_key_suggests_the_closest_one(tmp_path) -> None:
    with pytest.raises(ConfigError, match="'http_advertise'"):
        load(config=file(tmp_path, 'http_advertize = "http://a:1"'))


def test_uppercase_config_key_suggests_the_lowercase_one(tmp_path) -> None:
    with pytest.raises(ConfigError, match="the nearest known one is 'id'"):
        load(config=file(tmp_path, 'ID = "n1"'))


@pytest.mark.parametrize(
    ("text", "ending"),
    [
        ('[node]\nid = "n1"', "got the section [node]"),
        ('[[node]]\nid = "n1"', "got the section [node]"),
        ("[raft]\nport = 9101", "got the section [raft]"),
        ('[tls]\ncert = "n1.pem"', "got the section [tls]; write tls_cert"),
        ('log.level = "debug"', "got the section [log]; write log_level"),
    ],
)
def test_section_is_refused_as_such(tmp_path, text: str, ending: str) -> None:
    with pytest.raises(ConfigError, match="settings have no sections") as refused:
        load(config=file(tmp_path, text))
    assert str(refused.value).endswith(ending)


def test_mistyped_table_of_members_suggests_its_name(tmp_path) -> None:
    with pytest.raises(ConfigError, match="the nearest known one is 'cluster'"):
        load(config=file(tmp_path, '[clustre]\nn1 = "127.0.0.1:9101"'))


def test_mistyped_variable_suggests_the_closest_one() -> None:
    with pytest.raises(ConfigError, match="'CUTE_LOG_LEVEL'"):
        load({"CUTE_LOG_LEVL": "debug"})


def test_variable_with_its_words_in_another_order_is_refused() -> None:
    for name, row in SETTINGS.items():
        for words in {*permutations(name.split("_"))} - {tuple(name.split("_"))}:
            with pytest.raises(ConfigError, match=f"the nearest known one is '{row.variable}'"):
                load({"_".join(["CUTE", *words]).upper(): "10"})


def test_kubernetes_variables_are_ignored() -> None:
    load({"CUTE_SERVICE_HOST": "10.0.0.1", "CUTE_PORT_9101_TCP": "tcp://…", "CUTE_SERVER": "x"})
    for service in ("CUTE", "CUTE_NODES", "CUTE_0"):
        for ending in ("SERVICE_HOST", "SERVICE_PORT_HTTP", "PORT", "PORT_8101_TCP_ADDR"):
            load({f"{service}_{ending}": "x"})


def test_variables_of_the_deployments_jobs_are_ignored() -> None:
    names = [
        *("ARCHIVE_KEEP", "BACKUP_KEEP", "BACKUP_URL", "SHIP_FILES", "SHIP_STREAM"),
        *("HISTORY_OPTIONS", "HISTORY_PATTERN", "HISTORY_URL", "STREAM_PREFIX", "KEY_NAME"),
    ]
    load({f"CUTE_{name}": "x" for name in names})


def test_an_unreadable_file_is_named(tmp_path) -> None:
    with pytest.raises(ConfigError, match=r"nowhere\.toml cannot be read"):
        load(config=str(tmp_path / "nowhere.toml"))


def test_invalid_toml_error_names_the_file(tmp_path) -> None:
    with pytest.raises(ConfigError, match="is not valid TOML"):
        load(config=file(tmp_path, "id = "))


@pytest.mark.parametrize(
    ("setting", "value"),
    [
        ("id", ""),
        ("id", "n 1"),
        ("id", 5),
        ("data", ""),
        ("cluster", "n1"),
        ("cluster", "n1=127.0.0.1"),
        ("cluster", "n1=127.0.0.1:9101,n1=127.0.0.1:9102"),
        ("cluster", "n1=127.0.0.1:9101,n2=127.0.0.1:9101"),
        ("cluster", ["n1"]),
        ("http", "127.0.0.1"),
        ("http", "127.0.0.1:0"),
        ("http", "127.0.0.1:65536"),
        ("http", "127.0.0.1:9101"),
        ("http_advertise", "127.0.0.1:8101"),
        ("http_advertise", "http://a:1/path"),
        ("insecure", "maybe"),
        ("log_level", "loud"),
        ("log_format", "xml"),
        ("drain_timeout", "2min"),
        ("drain_timeout", True),
        ("body_bytes_max", "33MiB"),
        ("bodies_bytes_max", "4MiB"),
        ("polls_max", "0"),
        ("election_timeout_min", "200ms"),
        ("election_timeout_max", "400ms"),
        ("check_quorum", "50ms"),
    ],
)
def test_invalid_value_error_names_the_setting(setting, value) -> None:
    with pytest.raises(ConfigError) as refused:
        load(**{setting: value})
    assert str(refused.value).startswith(setting)


def test_duration_with_capital_m_is_accepted_with_a_warning(tmp_path, caplog) -> None:
    config = load(config=file(tmp_path, 'checkpoint_period = "6M"\nwal_segment_bytes = "8M"'))
    assert (config.checkpoint_period, config.wal_segment_bytes) == (360_000, 8_000_000)
    (told,) = caplog.messages
    assert "checkpoint_period" in told
    assert "interpreted as minutes" in told
    assert non_default_settings(config) == ["wal_segment_bytes=8000000", "checkpoint_period=360s"]


@pytest.mark.parametrize("setting", ["checkpoint_period", "wal_segment_bytes", "http"])
def test_invalid_value_with_capital_m_is_quoted_as_written(setting) -> None:
    with pytest.raises(ConfigError, match=r"'1\.5\.M'"):
        load(**{setting: "1.5.M"})


def test_an_id_outside_of_the_cluster_is_refused() -> None:
    with pytest.raises(ConfigError, match="'n9' is not among the nodes in cluster: n1"):
        load(id="n9")


@pytest.mark.parametrize(
    "exposed",
    [
        {"http": "0.0.0.0:8101", "http_advertise": "http://a:8101"},
        {"http": "log1.example.org:8101"},
        {"raft": "[::]:9101"},
        {"cluster": "n1=127.0.0.1:9101,n2=10.0.0.2:9101"},
    ],
)
def test_other_addresses_than_loopback_need_insecure(exposed) -> None:
    with pytest.raises(ConfigError, match="--insecure"):
        load(**exposed)
    assert load({"CUTE_INSECURE": "true"}, **exposed).insecure


TLS = {"tls_cert": "n1.pem", "tls_key": "n1-key.pem", "tls_ca": "ca.pem"}


def test_non_loopback_address_is_allowed_with_tls_and_a_root_token() -> None:
    exposed = {"cluster": "n1=10.0.0.1:9101", "http": "10.0.0.1:8101"}
    with pytest.raises(ConfigError, match="root_token_file"):
        load(**exposed, **TLS)
    with pytest.raises(ConfigError, match="tls_cert"):
        load(**exposed, root_token_file="token")
    assert load(**exposed, **TLS, root_token_file="token").http_url == "https://10.0.0.1:8101"


@pytest.mark.parametrize("missing", TLS)
def test_tls_takes_all_three_files(missing) -> None:
    with pytest.raises(ConfigError, match=f"{missing}: missing"):
        load(**{name: path for name, path in TLS.items() if name != missing})


def test_a_node_with_tls_advertises_no_plain_address() -> None:
    with pytest.raises(ConfigError, match="http_advertise: "):
        load(**TLS, http_advertise="http://log1.example.org:8101")


@pytest.mark.parametrize("host", ["127.0.0.1", "127.8.8.8", "localhost", "[::1]"])
def test_loopback_needs_no_permission(host) -> None:
    load(http=f"{host}:8101", cluster=f"n1={host}:9101")


def test_wildcard_address_requires_an_advertised_address() -> None:
    with pytest.raises(ConfigError, match="http_advertise"):
        load(http="0.0.0.0:8101", insecure=True)


def test_the_command_has_a_flag_for_every_setting_and_an_example() -> None:
    shown = CliRunner().invoke(node, ["--help"], env={"COLUMNS": "200"}).output
    for setting in SETTINGS.values():
        assert setting.flag in shown
        assert setting.variable in shown
    assert "cute node --id n1" in shown


def test_help_begins_with_the_example_and_the_required_settings() -> None:
    shown = CliRunner().invoke(node, ["--help"]).output
    listed = re.findall(r"^  (?:-h, )?(--[a-z-]+)", shown, re.MULTILINE)
    assert listed[:3] == ["--id", "--data", "--cluster"]
    assert sorted(listed) == sorted(["--help", *(option.opts[0] for option in node.params)])
    assert shown.index("cute node --id n1") < shown.index("Required settings:")


def test_wrong_settings_end_the_command_with_status_2() -> None:
    result = CliRunner().invoke(node, ["--id", "n1", "--data", "x", "--cluster", "n2=127.0.0.1:1"])
    assert result.exit_code == 2
    assert "'n1' is not among the nodes in cluster" in result.output
