//! Settings from a file.

use redlock_fifo::{BuildError, Builder, Config, FifoRedlock};

use crate::rig::{millis, secs};

fn read(text: &str) -> Result<Config, String> {
    toml::from_str(text).map_err(|error| error.message().to_owned())
}

/// A builder's `Debug` shows every setting.
fn shown(builder: impl Into<Builder>) -> String {
    format!("{:?}", builder.into())
}

#[test]
fn every_key_reaches_its_setting() {
    let config = read(
        r#"
        nodes = ["redis://a", "redis://b", "redis://c"]
        client_name = "web-1"
        key_prefix = "billing:"
        connect_timeout = "1s"
        wait_timeout = "2m"
        max_hold = "1h 30m"
        node_timeout = "250ms"
        restart_grace = "15s"
        address_lag = "2s"
        partitions = 6
        wait_after_cold_start = true
        clock_drift_factor = 0.02
        retry_count = 3
        retry_delay = "100ms"
        fifo_retry_count = "unlimited"
        fifo_retry_delay = "50ms"
        fifo_queue_length = 1000
        fifo_ephemeral_ttl = "4s"
        "#,
    );

    let expected = FifoRedlock::builder()
        .nodes(["redis://a", "redis://b", "redis://c"])
        .client_name("web-1")
        .key_prefix("billing:")
        .connect_timeout(secs(1))
        .wait_timeout(secs(120))
        .max_hold(secs(5400))
        .node_timeout(millis(250))
        .restart_grace(secs(15))
        .address_lag(secs(2))
        .partitions(6)
        .wait_after_cold_start(true)
        .clock_drift_factor(0.02)
        .retry_count(3)
        .retry_delay(millis(100))
        .fifo_retry_count(None)
        .fifo_retry_delay(millis(50))
        .fifo_queue_length(1000)
        .fifo_ephemeral_ttl(secs(4));
    assert_eq!(shown(config.unwrap()), shown(expected));
}

#[test]
fn missing_keys_keep_their_defaults_and_nodes_may_be_one_string() {
    let config = read(r#"nodes = "redis://a, redis://b,redis://c""#).unwrap();
    assert_eq!(
        shown(config),
        shown(FifoRedlock::builder().nodes(["redis://a", "redis://b", "redis://c"]))
    );
}

#[test]
fn mistakes_are_refused() {
    let with = |line: &str| read(&format!("nodes = 'redis://a'\n{line}"));
    assert!(
        with("wait_timout = '1s'")
            .unwrap_err()
            .contains("unknown field `wait_timout`")
    );

    for (line, says) in [
        ("wait_timeout = 10", "`wait_timeout` must be a duration"),
        ("max_hold = '5M'", "minutes as in 5m"),
        (
            "max_hold = '1h 2months'",
            "`max_hold` must not be in months",
        ),
        ("wait_timeout = '1y'", "or years"),
        ("max_hold = '10'", "`max_hold` must be a duration"),
        (
            "fifo_retry_count = -1",
            "`fifo_retry_count` must be a number",
        ),
        (
            "fifo_queue_length = 'many'",
            "`fifo_queue_length` must be a number",
        ),
    ] {
        let error = Builder::from(with(line).unwrap())
            .connect_lazy()
            .unwrap_err()
            .to_string();
        assert!(error.contains(says), "{line}: {error}");
    }
    assert!(read("").unwrap_err().contains("missing field `nodes`"));

    let error =
        Builder::from(read("nodes = 'redis://a'\nusername = 'ann'").unwrap()).connect_lazy();
    assert!(matches!(
        error,
        Err(BuildError::InvalidSetting {
            setting: "username",
            ..
        })
    ));
}

#[tokio::test]
async fn an_empty_username_needs_no_password() {
    let config = read("nodes = 'redis://a'\nusername = ''").unwrap();
    Builder::from(config).connect_lazy().unwrap();
}

#[test]
fn an_empty_password_leaves_the_urls_passwords_alone() {
    let with = |line: &str| shown(read(&format!("nodes = 'redis://:secret@a'\n{line}")).unwrap());

    assert_eq!(with("password = ''"), with(""));
    assert_ne!(with("password = 'other'"), with(""));
}

#[test]
fn a_password_is_never_shown() {
    let config =
        read("nodes = ['redis://:1234567@a', 'redis://:1234567@']\npassword = '1234567'").unwrap();
    let mut texts = vec![format!("{config:?}"), shown(config.clone())];

    texts.push(format!(
        "{:?}",
        Builder::from(config).connect_lazy().unwrap_err()
    ));
    for wrong in [
        "nodes = [['redis://:1234567@a']]",
        "nodes = 'redis://a'\npassword = 1234567",
    ] {
        texts.push(read(wrong).unwrap_err());
    }
    let sections =
        toml::from_str::<std::collections::BTreeMap<String, Config>>("lock = 'redis://:1234567@a'");
    texts.push(sections.unwrap_err().message().to_owned());

    assert!(
        texts.iter().all(|text| !text.contains("1234567")),
        "{texts:#?}"
    );
}
