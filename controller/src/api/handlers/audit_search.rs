//! Reads the audit log page by page.

use drover_proto::v1::{AuditEntry, ListAuditRequest, ListAuditResponse};
use drover_types::check_line;

use crate::api::page;
use crate::api::validate::at;
use crate::model::AuditRecord;
use crate::store::View;
use crate::workflows::{Refusal, millis};

/// The entries that one call examines. The log has at most five times as many.
const SCAN_MAX: usize = 10_000;
/// The rows that are decoded at a time.
const CHUNK_ROWS: usize = 128;

pub(super) fn list(view: &View, request: &ListAuditRequest) -> Result<ListAuditResponse, Refusal> {
    let (term, newest_first) = (request.search.trim(), request.newest_first.unwrap_or(true));
    check_line(term).map_err(at("search"))?;
    let filter = match (term, newest_first) {
        ("", true) => "audit".to_owned(),
        _ => format!("audit {newest_first} {}", page::short(&[term.to_owned()])),
    };
    let (size, since) = (page::size(request.page_size), request.since.as_ref().map(millis));
    let mut last = page::after(&request.page_token, &filter)?;
    let (mut response, mut space) = (ListAuditResponse::default(), page::Space::default());
    for (examined, row) in rows_after(view, last.clone(), newest_first).enumerate() {
        let entry = row.entry.unwrap_or_default();
        let is_old = entry.time.is_some_and(|time| Some(millis(&time)) < since);
        if is_old && newest_first {
            break;
        }
        let is_listed = !is_old && matches(&entry, term);
        if examined == SCAN_MAX
            || is_listed && (response.entries.len() == size || !space.take(&entry))
        {
            response.next_page_token = page::token(&filter, &last);
            break;
        }
        last = row.id;
        response.entries.extend(is_listed.then_some(entry));
    }
    Ok(response)
}

fn rows_after(
    view: &View,
    mut last: String,
    newest_first: bool,
) -> impl Iterator<Item = AuditRecord> {
    let chunks = std::iter::from_fn(move || {
        let rows = match newest_first {
            true => view.list_back::<AuditRecord>(&last, CHUNK_ROWS),
            false => view.list("", &last, CHUNK_ROWS),
        };
        last.clone_from(&rows.last()?.value.id);
        Some(rows)
    });
    chunks.flatten().map(|row| row.value)
}

fn matches(entry: &AuditEntry, term: &str) -> bool {
    let AuditEntry { person, token, tenant, method, target, outcome, address, .. } = entry;
    let texts = [person, token, tenant, method, target, outcome, address];
    term.is_empty() || texts.iter().any(|text| page::contains(text, term))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::{State, Txn};
    use crate::workflows::timestamp;

    #[test]
    fn a_search_continues_beyond_the_entries_that_one_call_examines() {
        let rows = (0..=SCAN_MAX as i64 + 1).fold(Txn::new(), |txn, n| {
            let person = if n % 5000 == 0 { format!("Ada {n}") } else { String::new() };
            let entry = Some(AuditEntry { person, time: Some(timestamp(n)), ..Default::default() });
            txn.put(&AuditRecord { id: format!("{n:015}"), entry })
        });
        let mut state = State::default();
        state.apply(1, &rows, |_, _| {});
        let view = View::from(state);
        for (newest_first, page_size, since, expected) in [
            (None, 0, 0, "Ada 10000,Ada 5000|Ada 0"),
            (Some(true), 1, 1, "Ada 10000|Ada 5000"),
            (Some(false), 0, 1, "Ada 5000|Ada 10000"),
        ] {
            let (search, since) = (" ada".into(), Some(timestamp(since)));
            let mut request =
                ListAuditRequest { newest_first, page_size, since, search, ..Default::default() };
            let mut pages = Vec::new();
            while pages.is_empty() || !request.page_token.is_empty() {
                let page = list(&view, &request).unwrap();
                let people: Vec<_> = page.entries.into_iter().map(|entry| entry.person).collect();
                pages.push(people.join(","));
                request.page_token = page.next_page_token;
            }
            assert_eq!(pages.join("|"), expected);
        }
    }
}
