//! `vpsctl domain metrics` and `vpsctl domain diagnose`.

use drover_proto::v1::{
    FirewallProtocol, GetDiagnosisRequest, GetMetricsRequest, MetricsRange, Verdict,
    diagnosis_service_client::DiagnosisServiceClient, metrics_service_client::MetricsServiceClient,
};

use super::{Context, call};
use crate::{
    args::inspect::{DiagnoseArgs, MetricsArgs, Protocol, Range},
    error::Error,
    out::{
        human::{plural, short},
        json,
        pages::inspect,
    },
};

pub(super) async fn metrics(context: &Context, args: MetricsArgs) -> Result<(), Error> {
    if args.csv && context.json {
        return Err(Error::Usage("--csv cannot be combined with --output".into()));
    }
    let range = match args.range {
        Range::Live => MetricsRange::Live,
        Range::Hour => MetricsRange::Hour,
        Range::Day => MetricsRange::Day,
        Range::Month => MetricsRange::Month,
    };
    let request = GetMetricsRequest { name: args.name.domain.clone(), range: range.into() };
    let metrics = call!(context, MetricsServiceClient::get_metrics, request)?;
    if !metrics.unmeasured_fields.is_empty() {
        eprintln!(
            "warning: the VMM of {} is too old to measure {}: upgrade it, or stop and start the domain",
            short(&args.name.domain),
            metrics.unmeasured_fields.join(", ")
        );
    }
    let text = if args.csv { inspect::metrics_csv } else { inspect::metrics };
    context.answer(|| json::object(&metrics), || text(&metrics.points))
}

pub(super) async fn diagnose(context: &Context, args: DiagnoseArgs) -> Result<(), Error> {
    let protocol = match args.protocol {
        Protocol::Tcp => FirewallProtocol::Tcp,
        Protocol::Udp => FirewallProtocol::Udp,
        Protocol::Icmp => FirewallProtocol::Icmp,
    };
    let request = GetDiagnosisRequest {
        name: args.name.domain,
        port: args.port.map_or(0, u32::from),
        protocol: protocol.into(),
        source: args.from.map(|address| address.to_string()).unwrap_or_default(),
    };
    let diagnosis = call!(context, DiagnosisServiceClient::get_diagnosis, request)?;
    context.answer(|| json::object(&diagnosis), || inspect::diagnosis(&diagnosis.checks))?;
    match diagnosis.checks.iter().filter(|check| check.verdict() == Verdict::Error).count() {
        0 => Ok(()),
        errors => Err(Error::Unhealthy(plural(errors, "check"))),
    }
}
