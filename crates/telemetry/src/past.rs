//! Spans that are recorded after they have ended, possibly by another process than the one that
//! started them: an operation can outlive a leader, and a jailed VMM cannot reach a collector.

use std::{cell::Cell, ops::Range, sync::OnceLock, time::SystemTime};

use opentelemetry::{
    KeyValue,
    trace::{SpanBuilder, SpanId, Status, TraceContextExt, TraceId},
};
use opentelemetry_sdk::trace::{IdGenerator, RandomIdGenerator, SdkTracer};

use crate::propagation::{context_of, header_of};

pub(crate) static TRACER: OnceLock<SdkTracer> = OnceLock::new();

thread_local! {
    static NEXT_ID: Cell<Option<u64>> = const { Cell::new(None) };
}

/// A span that has ended.
#[derive(Debug)]
pub struct PastSpan<'a> {
    /// The parent span, as a W3C `traceparent`.
    pub parent: &'a str,
    /// The span name.
    pub name: &'a str,
    /// The start and end times.
    pub time: Range<SystemTime>,
    /// The span id, if children already refer to it through [`with_span_id`].
    pub id: Option<u64>,
    /// Names and values.
    pub attributes: &'a [(&'static str, &'a str)],
    /// The error message; empty on success.
    pub error: &'a str,
}

impl<'a> PastSpan<'a> {
    /// Creates a successful span without attributes.
    pub fn new(parent: &'a str, name: &'a str, time: Range<SystemTime>) -> Self {
        Self { parent, name, time, id: None, attributes: &[], error: "" }
    }

    /// Exports the span and returns the `traceparent` for its children. Does nothing without a
    /// parent, or without [`Guard::with_past_spans`](crate::Guard::with_past_spans).
    pub fn export(self) -> Option<String> {
        let (tracer, parent) = (TRACER.get()?, context_of(self.parent)?);
        let attributes =
            self.attributes.iter().map(|&(key, value)| KeyValue::new(key, value.to_owned()));
        let builder = SpanBuilder::from_name(self.name.to_owned())
            .with_start_time(self.time.start)
            .with_attributes(attributes);
        NEXT_ID.set(self.id);
        let context = parent.with_span(builder.start_with_context(tracer, &parent));
        NEXT_ID.set(None);
        if !self.error.is_empty() {
            context.span().set_status(Status::error(self.error.to_owned()));
        }
        context.span().end_with_timestamp(self.time.end.max(self.time.start));
        header_of(&context)
    }
}

/// Replaces the span id in a `traceparent`. An empty input stays empty.
pub fn with_span_id(trace_parent: &str, id: u64) -> String {
    match trace_parent.split('-').collect::<Vec<_>>()[..] {
        [version, trace, _, flags] => format!("{version}-{trace}-{id:016x}-{flags}"),
        _ => String::new(),
    }
}

/// Generates random ids, unless a [`PastSpan`] specifies its own.
#[derive(Debug)]
pub(crate) struct Ids;

impl IdGenerator for Ids {
    fn new_trace_id(&self) -> TraceId {
        RandomIdGenerator::default().new_trace_id()
    }

    fn new_span_id(&self) -> SpanId {
        NEXT_ID.get().map_or_else(|| RandomIdGenerator::default().new_span_id(), SpanId::from)
    }
}
