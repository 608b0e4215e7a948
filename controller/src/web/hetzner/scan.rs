//! Reads a collection of ListResources, one page at a time.

use std::ops::Range;

use drover_proto::v1::ListResourcesRequest;

use super::api::Api;
use super::error::Result;
use super::input::check;
use super::resource::Page;

/// The most resources that one request sorts or filters.
const RESOURCES_MAX: u32 = 10_000;
const PAGE_SIZE_MAX: u32 = 1000;

pub(super) struct Scan<'a> {
    api: &'a Api,
    collection: &'a str,
    /// A collection that is read afterwards, without the filter, and whether that has begun.
    second: Option<(&'a str, bool)>,
    filter: ListResourcesRequest,
    /// The positions to read; `None` for all.
    range: Option<Range<u32>>,
    /// The position of the next page; `None` after the last.
    next: Option<u32>,
    page: Page,
    /// `page` has everything, so a second pass needs no call.
    is_whole: bool,
}

impl<'a> Scan<'a> {
    pub(super) fn new(api: &'a Api, collection: &'a str, filter: ListResourcesRequest) -> Self {
        Self {
            api,
            collection,
            second: None,
            filter,
            range: None,
            next: Some(0),
            page: Page::default(),
            is_whole: false,
        }
    }

    pub(super) fn all(api: &'a Api, collection: &'a str) -> Self {
        Self::new(api, collection, ListResourcesRequest::default())
    }

    /// Yields only this page.
    pub(super) fn of(api: &'a Api, page: Page) -> Self {
        Self { page, is_whole: true, ..Self::all(api, "") }
    }

    pub(super) fn within(self, range: Range<u32>) -> Self {
        Self { next: Some(range.start), range: Some(range), ..self }
    }

    pub(super) fn followed_by(self, collection: &'a str) -> Self {
        Self { second: Some((collection, false)), ..self }
    }

    pub(super) fn rewind(&mut self) {
        self.second = self.second.map(|(collection, _)| (collection, false));
        self.next = Some(self.range.as_ref().map_or(0, |range| range.start));
    }

    /// The number of resources that match the filter, once a page has been read.
    pub(super) fn total(&self) -> u32 {
        self.page.total_size
    }

    /// The page's resources are dropped before the next ones are read.
    pub(super) async fn next(&mut self) -> Result<Option<&mut Page>> {
        if let (None, Some((_, has_begun @ false))) = (self.next, &mut self.second) {
            (self.next, *has_begun) = (Some(0), true);
        }
        let Some(skip) = self.next.take() else { return Ok(None) };
        if self.is_whole {
            return Ok(Some(&mut self.page));
        }
        let end = self.range.as_ref().map_or(u32::MAX, |range| range.end);
        let page_size = (end - skip).clamp(1, PAGE_SIZE_MAX);
        self.page = Page::default();
        let (collection, filter) = match self.second {
            Some((collection, true)) => (collection, ListResourcesRequest::default()),
            _ => (self.collection, self.filter.clone()),
        };
        self.page =
            self.api.page(collection, ListResourcesRequest { skip, page_size, ..filter }).await?;
        if self.range.is_none() {
            let message = format!(
                "at most {RESOURCES_MAX} resources can be sorted or filtered: select fewer"
            );
            check(self.total() <= RESOURCES_MAX, "label_selector", &message)?;
        }
        let next = skip.saturating_add(self.page.resources.len() as u32);
        self.next = Some(next).filter(|next| *next > skip && *next < end.min(self.total()));
        self.is_whole = skip == 0 && self.next.is_none() && self.second.is_none();
        Ok(Some(&mut self.page))
    }

    /// All pages as one. Only for the provider's plans and locations, whose size no tenant controls.
    pub(super) async fn merged(mut self) -> Result<Page> {
        let mut all = Page::default();
        while let Some(page) = self.next().await? {
            all.resources.append(&mut page.resources);
            all = Page { resources: all.resources, ..page.clone() };
        }
        Ok(all)
    }
}
