//! The layout that every page of both consoles shares: the header with its navigation, and the footer.

use super::{styled_document, with_code};
use crate::console::CSRF_FIELD;
use axum::{
    http::Uri,
    response::{IntoResponse, Response},
};
use maud::{Html, html};

/// Page refresh interval, in seconds.
const REFRESH_S: u32 = 5;
/// The query field that stops a page from refreshing.
const NO_REFRESH: &str = "refresh=off";

/// The content of a page. As a response, it is rendered in the [`Frame`] that the response carries as an extension.
#[derive(Debug, Clone)]
pub struct Page {
    title: String,
    section: Option<&'static str>,
    refreshes: bool,
    body: Html,
    footer: Html,
}

impl Page {
    /// Creates a page that belongs to no section.
    pub fn new(title: impl Into<String>, body: Html) -> Self {
        Self { title: title.into(), section: None, refreshes: false, body, footer: html! {} }
    }

    /// Creates a page with one centred card, for a question or a message.
    pub fn dialog(title: &str, body: &Html) -> Self {
        Self::new(title, html! { div class="card dialog" { h1 { (title) } (body) } })
    }

    /// Creates the page on which a person redeems a one-time link. Opening the link must not use it up, because chat
    /// programs fetch links for previews.
    pub fn confirm_link(token: &str) -> Self {
        let body = html! {
            p { "This link signs one browser in. It works only once." }
            form method="post" action="./sign-in" class="actions" {
                input type="hidden" name="token" value=(token);
                button class="primary" { "Sign in" }
            }
        };
        Self::dialog("Sign in", &body)
    }

    pub(crate) fn error(path: &str, title: &str, why: &str) -> Self {
        // Allowed text match: a leading backtick selects a style.
        let body = html! {
            p.sentence.quoting[why.starts_with('`')] { (with_code(why)) }
            p { a href=(root_of(path)) { "Back to the overview" } }
        };
        Self::dialog(title, &body)
    }

    /// Marks the navigation link with this path as the current one.
    #[must_use]
    pub fn in_section(self, path: &'static str) -> Self {
        Self { section: Some(path), ..self }
    }

    /// Sets whether the page reloads itself. A page with text fields must not.
    #[must_use]
    pub fn refreshing(self, refreshes: bool) -> Self {
        Self { refreshes, ..self }
    }

    pub(super) fn with_footer(self, footer: Html) -> Self {
        Self { footer, ..self }
    }
}

impl IntoResponse for Page {
    fn into_response(self) -> Response {
        let mut response = axum::response::Html("").into_response();
        response.extensions_mut().insert(self);
        response
    }
}

#[derive(Debug, Clone, Default)]
enum Account {
    #[default]
    Hidden,
    SignedOut,
    SignedIn {
        name: String,
        csrf_token: String,
    },
}

/// What surrounds a page for one visitor. The default has no navigation.
#[derive(Debug, Clone, Default)]
pub struct Frame {
    console: String,
    /// The label of each link, and its path relative to the overview.
    links: Vec<(&'static str, &'static str)>,
    account: Account,
}

impl Frame {
    /// Creates the frame of the console with this name. Each link is a label and a path relative to the overview.
    pub fn new(console: &'static str, links: &[(&'static str, &'static str)]) -> Self {
        Self { console: console.to_owned(), links: links.to_vec(), account: Account::Hidden }
    }

    /// Returns the frame of the read-only dashboard.
    pub fn dashboard() -> Self {
        Self::new("", &[("Runs", ""), ("Compare", "compare"), ("Workers", "workers")])
    }

    /// Replaces the name of the console.
    #[must_use]
    pub fn named(self, console: String) -> Self {
        Self { console, ..self }
    }

    /// Adds a link to the sign-in page.
    #[must_use]
    pub fn signed_out(self) -> Self {
        Self { account: Account::SignedOut, ..self }
    }

    /// Adds the person's name and a button that signs them out.
    #[must_use]
    pub fn signed_in(self, name: &str, csrf_token: &str) -> Self {
        Self {
            account: Account::SignedIn { name: name.to_owned(), csrf_token: csrf_token.to_owned() },
            ..self
        }
    }

    /// Renders a complete document for a request to `uri`.
    pub fn render(&self, uri: &Uri, page: &Page) -> String {
        let (root, query) = (root_of(uri.path()), uri.query().unwrap_or_default());
        let refreshes = page.refreshes && !query.split('&').any(|field| field == NO_REFRESH);
        let head = html! {
            // Under the header's `no-referrer`, browsers would send `Origin: null` with forms.
            meta name="referrer" content="same-origin";
            @if refreshes { meta http-equiv="refresh" content=(REFRESH_S); }
        };
        let body = html! {
            body class="app" {
                a class="skip" href="#content" { "Skip to the content" }
                @if refreshes { a class="skip" href=(without_refresh(query)) { "Stop refreshing" } }
                header class="top" { div {
                    a class="brand" href=(root) { "Starling" @if !self.console.is_empty() { " " span { (self.console) } } }
                    @if !self.links.is_empty() {
                        nav aria-label="Main" {
                            @for (label, path) in &self.links {
                                a href=(format!("{root}{path}")) aria-current=[(page.section == Some(*path)).then_some("page")] { (label) }
                            }
                        }
                    }
                    (self.account(&root))
                } }
                main id="content" tabindex="-1" { (page.body) }
                footer {
                    (page.footer)
                    @if refreshes { "Refreshes every " (REFRESH_S) " seconds. " a href=(without_refresh(query)) { "Stop" } }
                }
            }
        };
        styled_document(&page.title, &head, "", &body)
    }

    fn account(&self, root: &str) -> Html {
        html! {
            @match &self.account {
                Account::Hidden => {}
                Account::SignedOut => { div class="account" { a class="button" href=(format!("{root}sign-in")) { "Sign in" } } }
                Account::SignedIn { name, csrf_token } => {
                    form class="account" method="post" action=(format!("{root}sign-out")) {
                        span title=(name) { (name) } (csrf_field(csrf_token)) button { "Sign out" }
                    }
                }
            }
        }
    }
}

fn without_refresh(query: &str) -> String {
    format!("?{query}{}{NO_REFRESH}", if query.is_empty() { "" } else { "&" })
}

/// Returns the relative URL of the overview, as seen from `path`.
fn root_of(path: &str) -> String {
    format!("./{}", "../".repeat(path.matches('/').count().saturating_sub(1)))
}

/// Renders the hidden field that every form with `method="post"` needs.
pub fn csrf_field(token: &str) -> Html {
    html! { input type="hidden" name=(CSRF_FIELD) value=(token); }
}
