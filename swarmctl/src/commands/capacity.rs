//! `capacity`: the sizes of services and nodes, and the tasks that would not fit without a node.

use serde_json::{Value, json};
use swarm_proto::v1;

use super::print_objects;
use crate::cli::CapacityArgs;
use crate::connection::client::Client;
use crate::display::output::{Format, Row, format_memory, print};
use crate::failure::Result;

const SERVICE_HEADERS: [&str; 9] =
    ["SERVICE", "MEMORY", "PEAK", "RESERVED", "LIMIT", "CPU", "CPU RESERVED", "CPU LIMIT", "HISTORY"];
const NODE_HEADERS: [&str; 5] = ["NODE", "MEMORY", "IN USE", "RESERVED", "EXPECTED"];

pub async fn run(client: &Client, args: CapacityArgs) -> Result<()> {
    let request = v1::GetCapacityRequest { name: args.name.unwrap_or_default(), node: String::new() };
    let report =
        client.retry(|| async { client.overview().get_capacity(request.clone()).await }).await?.into_inner();
    if args.format.format != Format::Table {
        return print_objects(vec![report_json(&report)], Some(&args.format.format));
    }
    print_table(SERVICE_HEADERS, report.services.iter().map(|it| it.cells(format_memory)))?;
    print_table(NODE_HEADERS, report.nodes.iter().map(|it| it.cells(format_memory)))?;
    report.summary.iter().for_each(|sentence| println!("{sentence}"));
    if report.nodes.len() > 1 {
        report
            .nodes
            .iter()
            .flat_map(v1::NodeCapacity::loss_sentences)
            .for_each(|sentence| println!("{sentence}"));
    }
    for (stack, yaml) in &report.compose {
        let owner =
            if stack.is_empty() { "services outside stacks".to_owned() } else { format!("stack {stack}") };
        println!(
            "\n# Suggested sizes for {owner}, in place of any mem_reservation and mem_limit\n{}",
            yaml.trim_end()
        );
    }
    Ok(())
}

/// Returns a warning for each service that would not fit without the node, and for each database that could lose its
/// quorum. The advice never fails a command.
pub async fn node_loss_warnings(client: &Client, node_id: &str) -> Vec<String> {
    let request = v1::GetCapacityRequest { node: node_id.to_owned(), name: String::new() };
    match client.overview().get_capacity(request).await {
        Ok(report) => report
            .get_ref()
            .nodes
            .iter()
            .flat_map(|node| {
                let shortfalls =
                    node.shortfalls.iter().map(|it| format!("warning: without {}, {it}", node.name));
                shortfalls.chain(node.quorum_risks.iter().map(|it| format!("warning: {it}")))
            })
            .collect(),
        Err(status) => vec![format!(
            "warning: cannot check whether the node's tasks fit elsewhere: {}",
            status.message()
        )],
    }
}

fn print_table<const N: usize>(
    headers: [&'static str; N],
    rows: impl Iterator<Item = [String; N]>,
) -> Result<()> {
    let row = |cells: [String; N]| {
        headers
            .into_iter()
            .zip(cells)
            .fold(Row::default(), |row, (header, cell)| row.column(header, header, cell))
    };
    print(&rows.map(row).collect::<Vec<_>>(), &Format::Table, &headers)?;
    println!();
    Ok(())
}

fn report_json(report: &v1::CapacityReport) -> Value {
    let service = |it: &v1::ServiceSize| {
        json!({
            "Name": it.name,
            "UsedBytes": it.used_bytes,
            "PeakBytes": it.peak_bytes,
            "ReservedBytes": it.reserved_bytes,
            "LimitBytes": it.limit_bytes,
            "UsedNanoCPUs": it.used_cpu_nanos,
            "ReservedNanoCPUs": it.reserved_cpu_nanos,
            "LimitNanoCPUs": it.limit_cpu_nanos,
            "HistorySeconds": it.history_seconds,
            "SuggestedReservationBytes": it.suggested_reservation_bytes,
            "SuggestedLimitBytes": it.suggested_limit_bytes,
        })
    };
    let outage = |it: &v1::SiteOutage| json!({ "Service": it.service, "Hosts": it.hosts, "Seconds": it.seconds, "Cause": it.cause, "Loss": it.loss, "Fix": it.fix });
    let node = |it: &v1::NodeCapacity| {
        json!({
            "ID": it.id,
            "Hostname": it.name,
            "TotalBytes": it.total_bytes,
            "UsedBytes": it.used_bytes,
            "ReservedBytes": it.reserved_bytes,
            "ExpectedBytes": it.expected_bytes,
            "Shortfalls": it.shortfalls,
            "ServicesWithData": it.services_with_data,
            "CanLose": it.can_lose,
            "CanSpare": it.can_spare,
            "Outages": it.outages.iter().map(outage).collect::<Vec<_>>(),
        })
    };
    json!({
        "Summary": report.summary,
        "Services": report.services.iter().map(service).collect::<Vec<_>>(),
        "Nodes": report.nodes.iter().map(node).collect::<Vec<_>>(),
        "Compose": report.compose.iter().map(|(stack, yaml)| json!({ "Stack": stack, "YAML": yaml })).collect::<Vec<_>>(),
    })
}
