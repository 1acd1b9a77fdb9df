//! Parts that pages are built from: headings, notices, tables and labelled form fields.

use super::with_code;
use crate::console::Form;
use maud::{Html, html};

/// The meaning of a notice or a badge, which selects its colour.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Tone {
    /// Something has succeeded.
    Good,
    /// Something has failed or was refused.
    Bad,
    /// Something needs attention.
    Open,
    /// None of these.
    Neutral,
}

impl Tone {
    fn class(self) -> &'static str {
        match self {
            Self::Good => "good",
            Self::Bad => "bad",
            Self::Open => "open",
            Self::Neutral => "dim",
        }
    }
}

/// Renders a page's title, with `details` below it and `actions` beside it.
pub fn heading(title: &str, details: &Html, actions: &Html) -> Html {
    html! { div class="heading" { div { h1 { (title) } (details) } div class="actions" { (actions) } } }
}

/// Renders a page's title and one sentence about the page.
pub fn introduction(title: &str, text: &str) -> Html {
    heading(title, &html! { p class="dim" { (with_code(text)) } }, &html! {})
}

/// Renders a state.
pub fn badge(tone: Tone, text: &str) -> Html {
    html! { span class={ "badge " (tone.class()) } { (text) } }
}

/// Renders a message that stands out.
pub fn notice(tone: Tone, text: &str) -> Html {
    let role = if tone == Tone::Bad { "alert" } else { "status" };
    html! { p.notice.sentence.(tone.class()).quoting[text.starts_with('`')] role=(role) { (with_code(text)) } }
}

/// Renders the message that replaces an empty list.
pub fn empty(text: &str) -> Html {
    html! { p class="card empty" { (with_code(text)) } }
}

/// Renders a table whose rows become labelled blocks on a narrow screen.
pub fn records(id: &str, headings: &[&str], rows: impl IntoIterator<Item = Vec<Html>>) -> Html {
    html! {
        div class="scroll" { table id=(id) class="stack" {
            tr { @for heading in headings { th scope="col" { (heading) } } }
            @for row in rows {
                tr { @for (heading, cell) in headings.iter().zip(row) { td data-label=(heading) { (cell) } } }
            }
        } }
    }
}

/// A labelled form field that shows the value in a [`Form`].
#[derive(Debug, Clone, Copy)]
pub struct Field<'a> {
    form: &'a Form,
    name: &'a str,
    label: &'a str,
    hint: Option<&'a str>,
    is_required: bool,
}

impl<'a> Field<'a> {
    /// Creates an optional field without a hint.
    pub fn new(form: &'a Form, name: &'a str, label: &'a str) -> Self {
        Self { form, name, label, hint: None, is_required: false }
    }

    /// Adds an explanation below the field.
    #[must_use]
    pub fn hint(self, hint: &'a str) -> Self {
        Self { hint: Some(hint), ..self }
    }

    /// Makes the browser ask for a value.
    #[must_use]
    pub fn required(self) -> Self {
        Self { is_required: true, ..self }
    }

    /// Renders an `input` of this type.
    pub fn input(self, kind: &str) -> Html {
        self.labelled(&html! {
            input type=(kind) id=(self.id()) name=(self.name) value=(self.form.get(self.name))
                required[self.is_required] aria-describedby=[self.hint_id()];
        })
    }

    /// Renders an editor for source text.
    pub fn editor(self, rows: usize) -> Html {
        self.labelled(&html! {
            // Browsers drop the first line break.
            textarea class="code" id=(self.id()) name=(self.name) rows=(rows) spellcheck="false"
                required[self.is_required] aria-describedby=[self.hint_id()] { "\n" (self.form.get(self.name)) }
        })
    }

    /// Renders a choice of one option. Each is a value and its label.
    pub fn select<'o>(self, options: impl IntoIterator<Item = (&'o str, &'o str)>) -> Html {
        self.labelled(&html! {
            select id=(self.id()) name=(self.name) required[self.is_required] aria-describedby=[self.hint_id()] {
                @for (value, label) in options {
                    option value=(value) selected[value == self.form.get(self.name)] { (label) }
                }
            }
        })
    }

    /// Renders a choice of several options. Each is a value and its label.
    pub fn checkboxes<'o>(self, options: impl IntoIterator<Item = (&'o str, Html)>) -> Html {
        html! {
            fieldset {
                legend { (self.label) }
                @if let Some(hint) = self.hint { small { (with_code(hint)) } }
                div class="choices" {
                    @for (value, label) in options {
                        @let is_checked = self.form.all(self.name).any(|chosen| chosen == value);
                        label class="choice" {
                            input type="checkbox" name=(self.name) value=(value) checked[is_checked];
                            span { (label) }
                        }
                    }
                }
            }
        }
    }

    fn id(self) -> String {
        format!("field-{}", self.name)
    }

    fn hint_id(self) -> Option<String> {
        self.hint.map(|_| format!("hint-{}", self.name))
    }

    fn labelled(self, control: &Html) -> Html {
        html! {
            div class="field" {
                label for=(self.id()) { (self.label) }
                (control)
                @if let Some(hint) = self.hint { small id=[self.hint_id()] { (with_code(hint)) } }
            }
        }
    }
}
