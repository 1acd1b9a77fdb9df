//! Daemon logging, as human-readable text or as JSON lines for log collectors.
//!
//! A run event has a message and a JSON object in the field [`METADATA_FIELD`]. The text format prints only the
//! message. The JSON format merges the object's keys into the line.

use causes::CommandError;
use clap::ValueEnum;
use serde_json::{Map, Value};
use spec::escape_control_characters;
use std::{
    fmt::{self, Debug},
    io::IsTerminal,
};
use tracing::{
    Event, Subscriber,
    field::{Field, Visit},
};
use tracing_subscriber::{
    EnvFilter,
    field::RecordFields,
    fmt::{
        FmtContext, FormatEvent, FormatFields,
        format::Writer,
        time::{FormatTime, SystemTime},
    },
    registry::LookupSpan,
};

/// Name of the tracing field that holds a JSON object.
const METADATA_FIELD: &str = "facts";

/// Logging flags shared by all daemons.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct LogArgs {
    /// Log format
    #[arg(long, value_enum, default_value_t = LogFormat::Text)]
    log_format: LogFormat,
    /// Log level (error, warn, info, debug, trace), or directives such as `info,coordinator=debug`
    #[arg(long, value_name = "FILTER", default_value = "info", env = "STARLING_LOG")]
    log: String,
}

/// The format of log lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum LogFormat {
    /// Human-readable text
    Text,
    /// One JSON object per line
    Json,
}

/// Starts logging to stderr, leaving stdout for results.
pub(crate) fn init(args: &LogArgs) -> Result<(), CommandError> {
    let filter = EnvFilter::builder()
        .parse(&args.log)
        .map_err(|error| CommandError::usage(format!("--log `{}`: {error}", args.log)))?;
    // These modules of the PostgreSQL driver log the text of each query.
    let filter = ["tokio_postgres::prepare=off", "tokio_postgres::simple_query=off"]
        .into_iter()
        .flat_map(str::parse)
        .fold(filter, EnvFilter::add_directive);
    // A line that cannot be written, as on a full disk, is dropped. By default the failure is reported with `eprintln!`,
    // which fails too, and panics in the task that was logging.
    let builder = tracing_subscriber::fmt()
        .log_internal_errors(false)
        .with_env_filter(filter)
        .with_writer(std::io::stderr);
    let started = match args.log_format {
        LogFormat::Text => {
            builder.fmt_fields(TextFields).with_ansi(std::io::stderr().is_terminal()).try_init()
        }
        LogFormat::Json => builder.event_format(JsonLine).try_init(),
    };
    started.map_err(|error| CommandError::internal(format!("cannot start logging: {error}")))
}

/// Prints warnings about the quality of updates to stderr, for a command that trains but has no log.
pub(crate) fn print_update_warnings() -> Result<(), CommandError> {
    tracing_subscriber::fmt()
        .log_internal_errors(false)
        .with_env_filter(format!("{}=warn,engine::cuda::placement=warn", training::UPDATE_WARNINGS))
        .with_writer(std::io::stderr)
        .fmt_fields(TextFields)
        .event_format(WarningLine)
        .try_init()
        .map_err(|error| CommandError::internal(format!("cannot start logging: {error}")))
}

/// Formats an event like a command's other warnings, without a timestamp.
struct WarningLine;

impl<S, N> FormatEvent<S, N> for WarningLine
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(
        &self,
        context: &FmtContext<'_, S, N>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        write!(writer, "warning: ")?;
        context.format_fields(writer.by_ref(), event)?;
        writeln!(writer)
    }
}

/// Formats fields as text: the message, followed by `name=value` pairs.
struct TextFields;

impl<'writer> FormatFields<'writer> for TextFields {
    fn format_fields<R: RecordFields>(&self, writer: Writer<'writer>, fields: R) -> fmt::Result {
        let mut line = TextLine { writer, is_begun: false, written: Ok(()) };
        fields.record(&mut line);
        line.written
    }
}

struct TextLine<'writer> {
    writer: Writer<'writer>,
    is_begun: bool,
    written: fmt::Result,
}

impl Visit for TextLine<'_> {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        if field.name() == METADATA_FIELD || self.written.is_err() {
            return;
        }
        let space = if std::mem::replace(&mut self.is_begun, true) { " " } else { "" };
        self.written = match field.name() {
            "message" => write!(self.writer, "{space}{}", escape_control_characters(&format!("{value:?}"))),
            name => write!(self.writer, "{space}{name}={value:?}"),
        };
    }
}

/// Formats an event as one JSON object with its timestamp, level, target and fields.
struct JsonLine;

impl<S, N> FormatEvent<S, N> for JsonLine
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(
        &self,
        _: &FmtContext<'_, S, N>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let mut time = String::new();
        SystemTime.format_time(&mut Writer::new(&mut time))?;
        let mut line = JsonFields(Map::new());
        line.0.insert("timestamp".into(), time.into());
        line.0.insert("level".into(), event.metadata().level().as_str().into());
        event.record(&mut line);
        line.0.insert("target".into(), event.metadata().target().into());
        writeln!(writer, "{}", Value::Object(line.0))
    }
}

struct JsonFields(Map<String, Value>);

impl JsonFields {
    fn insert(&mut self, field: &Field, value: impl Into<Value>) {
        self.0.insert(field.name().into(), value.into());
    }
}

impl Visit for JsonFields {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        self.insert(field, format!("{value:?}"));
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        match serde_json::from_str::<Value>(value) {
            Ok(Value::Object(fields)) if field.name() == METADATA_FIELD => self.0.extend(fields),
            _ => self.insert(field, value),
        }
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.insert(field, value);
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.insert(field, value);
    }

    fn record_f64(&mut self, field: &Field, value: f64) {
        self.insert(field, value);
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.insert(field, value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{
        io,
        sync::{Arc, Mutex},
    };

    #[derive(Clone, Default)]
    struct Lines(Arc<Mutex<Vec<u8>>>);

    impl io::Write for Lines {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().unwrap().write(bytes)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    fn told(lines: &Lines) -> String {
        String::from_utf8(std::mem::take(&mut *lines.0.lock().unwrap())).unwrap()
    }

    fn tell() {
        let facts = r#"{"event":"waiting","eligible":0}"#;
        tracing::info!(run = "r-1", rounds = 3, facts, "waiting for {}", "\u{1b}[1mworkers");
    }

    #[test]
    fn text_logs_show_the_message_and_json_logs_add_its_fields() {
        let lines = Lines::default();
        let writer = lines.clone();
        let builder = tracing_subscriber::fmt().with_writer(move || writer.clone()).with_ansi(false);
        tracing::subscriber::with_default(builder.fmt_fields(TextFields).finish(), tell);
        let text = told(&lines);
        assert!(text.ends_with("waiting for \\u{1b}[1mworkers run=\"r-1\" rounds=3\n"), "{text}");
        let writer = lines.clone();
        let builder = tracing_subscriber::fmt().with_writer(move || writer.clone());
        tracing::subscriber::with_default(builder.event_format(JsonLine).finish(), tell);
        let line: Value = serde_json::from_str(&told(&lines)).unwrap();
        let found = ["level", "message", "run", "event"].map(|key| line[key].as_str().unwrap());
        assert_eq!(found, ["INFO", "waiting for \u{1b}[1mworkers", "r-1", "waiting"]);
        assert_eq!((&line["rounds"], &line["eligible"]), (&3.into(), &0.into()));
    }
}
