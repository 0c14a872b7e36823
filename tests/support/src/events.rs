//! Captures the crate's events, and checks each against the page that lists them.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::{Arc, Mutex},
};

use tracing::{
    Event, Metadata,
    field::{Field, Visit},
    span,
    subscriber::DefaultGuard,
};
use tracing_subscriber::{
    Layer, Registry,
    layer::{Context, SubscriberExt},
};

/// The page that lists all events and metrics.
pub const PAGE: &str = include_str!("../../../src/docs/operating.md");

/// One captured event.
#[derive(Clone, Debug, Default)]
pub struct Logged {
    pub level: String,
    pub fields: BTreeMap<&'static str, String>,
}

impl Logged {
    fn new(metadata: &Metadata<'_>) -> Self {
        Self {
            level: metadata.level().to_string(),
            fields: BTreeMap::new(),
        }
    }

    pub fn name(&self) -> &str {
        self.get("message")
    }

    pub fn get(&self, field: &str) -> &str {
        self.fields.get(field).map_or("", String::as_str)
    }

    pub fn number(&self, field: &str) -> u64 {
        let text = self.get(field);
        text.parse().unwrap_or_else(|_| panic!("{field}: {self:?}"))
    }
}

impl Visit for Logged {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.fields.insert(field.name(), format!("{value:?}"));
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.fields.insert(field.name(), value.to_owned());
    }
}

/// Installs `layer` for this thread.
pub fn set_default(layer: impl Layer<Registry> + Send + Sync) -> DefaultGuard {
    // A bare registry enables every event and ignores it. Without a global subscriber, `tracing`
    // may cache a callsite as disabled if another thread first reaches it while `layer` is being
    // installed. An existing global subscriber serves just as well.
    let _ = tracing::subscriber::set_global_default(Registry::default());

    tracing::subscriber::set_default(Registry::default().with(layer))
}

/// Captures the events of this thread. Spans are stored as events.
#[derive(Clone, Default)]
pub struct Listener(Arc<Mutex<Vec<Logged>>>);

impl Listener {
    pub fn listen() -> (Self, DefaultGuard) {
        let listener = Self::default();
        let guard = set_default(listener.clone());
        (listener, guard)
    }

    /// All events and spans. The events above DEBUG are checked against the page.
    pub fn told(&self) -> Vec<Logged> {
        let told = self.0.lock().unwrap().clone();
        for event in told.iter().filter(|told| told.level != "DEBUG") {
            assert_listed(event);
        }
        told
    }

    pub fn names(&self) -> Vec<String> {
        let names = self.told().into_iter().map(|told| told.name().to_owned());
        names.filter(|name| !name.is_empty()).collect()
    }

    pub fn only(&self, name: &str) -> Logged {
        let told = self.told();
        let mut found = told.iter().filter(|told| told.name() == name);
        let first = found.next().unwrap_or_else(|| panic!("{name}: {told:#?}"));
        assert!(found.next().is_none(), "{name} was told twice: {told:#?}");
        first.clone()
    }

    pub fn spans(&self) -> Vec<Logged> {
        let told = self.told();
        let spans = told.into_iter().filter(|told| told.name().is_empty());
        spans.collect()
    }
}

/// The position of a span in the listener's list.
struct Position(usize);

impl Layer<Registry> for Listener {
    fn enabled(&self, metadata: &Metadata<'_>, _: Context<'_, Registry>) -> bool {
        metadata.target() == "redlock_fifo"
    }

    fn on_new_span(&self, fields: &span::Attributes<'_>, id: &span::Id, cx: Context<'_, Registry>) {
        let mut told = Logged::new(fields.metadata());
        fields.record(&mut told);

        let mut all = self.0.lock().unwrap();
        let span = cx.span(id).expect("an open span");
        span.extensions_mut().insert(Position(all.len()));
        all.push(told);
    }

    fn on_record(&self, id: &span::Id, fields: &span::Record<'_>, cx: Context<'_, Registry>) {
        let span = cx.span(id).expect("an open span");
        let position = span.extensions().get::<Position>().expect("a position").0;
        fields.record(&mut self.0.lock().unwrap()[position]);
    }

    fn on_event(&self, event: &Event<'_>, _: Context<'_, Registry>) {
        // Lock the list before formatting the fields. If a field's `Display` panics, the crate ignores
        // the panic, but the poisoned list fails the test.
        let mut all = self.0.lock().unwrap();

        let mut told = Logged::new(event.metadata());
        event.record(&mut told);
        all.push(told);
    }
}

/// The parts of `text` between backticks.
pub fn code(text: &str) -> Vec<&str> {
    text.split('`').skip(1).step_by(2).collect()
}

/// The rows of the events: name, level, fields.
pub fn listed() -> BTreeMap<&'static str, (&'static str, BTreeSet<&'static str>)> {
    let rows = PAGE.lines().filter_map(|line| {
        let mut cells = line.strip_prefix("| ")?.split(" |");
        let level = cells.next()?;
        let event = cells.next()?;
        let fields = cells.next()?;
        let level = ["ERROR", "WARN", "INFO"]
            .into_iter()
            .find(|&known| known == level)?;
        let mut fields: BTreeSet<_> = code(fields).into_iter().collect();

        if event.contains('●') {
            fields.extend(["lock", "holder_id", "ticket"]);
        }
        if level != "INFO" {
            fields.insert("help");
        }
        fields.insert("message");
        Some((code(event)[0], (level, fields)))
    });
    rows.collect()
}

fn assert_listed(told: &Logged) {
    let listed = listed();
    let (level, fields) = listed
        .get(told.name())
        .unwrap_or_else(|| panic!("not listed: {told:?}"));
    assert_eq!(told.level, *level, "{told:?}");
    for field in told.fields.keys() {
        assert!(fields.contains(field), "{field} is not listed: {told:?}");
    }
    for field in fields {
        let there = told.fields.contains_key(field);
        assert!(there || *field == "ticket", "{field} is missing: {told:?}");
    }
}
