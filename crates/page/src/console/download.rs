//! Responses that a browser saves as a file.

use analyses::{AnalysisKind, Report, report::Table};
use axum::{
    body::Body,
    http::header::{CONTENT_DISPOSITION, CONTENT_LENGTH, CONTENT_TYPE},
    response::{IntoResponse, Response},
};

/// Maximum number of characters of a file name, without its extension.
const STEM_LENGTH: usize = 120;

/// The size of a download in bytes, for which the server allows additional time.
#[derive(Debug, Clone, Copy)]
pub(crate) struct DownloadSize(pub(crate) u64);

/// Offers `content` as the file `STEM.EXTENSION`. The stem may be any text.
pub fn download(stem: &str, extension: &'static str, content: impl Into<Vec<u8>>) -> Response {
    let content = content.into();
    streamed_download(stem, extension, content.len() as u64, Body::from(content))
}

/// Offers a table as `STEM.csv`. A text that a spreadsheet would run as a formula stays text.
pub fn csv_download(stem: &str, table: Table) -> Response {
    let mut report = Report::new(AnalysisKind::Describe, "");
    report.tables.push(table);
    download(stem, "csv", report.to_csv(None).unwrap_or_default())
}

/// Like [`download`], for a body of `size` bytes. A browser reports a shorter body as a failed download.
pub fn streamed_download(stem: &str, extension: &'static str, size: u64, body: Body) -> Response {
    let kind = match extension {
        "csv" => "text/csv; charset=utf-8",
        "json" => "application/json",
        _ => "application/octet-stream",
    };
    let headers = [
        (CONTENT_TYPE, kind.to_owned()),
        (CONTENT_LENGTH, size.to_string()),
        (CONTENT_DISPOSITION, format!("attachment; filename=\"{}.{extension}\"", safe_stem(stem))),
    ];
    let mut response = (headers, body).into_response();
    response.extensions_mut().insert(DownloadSize(size));
    response
}

/// Keeps only characters that are harmless in a header, a path and a shell.
fn safe_stem(stem: &str) -> String {
    let safe = |c: char| if c.is_ascii_alphanumeric() || "-_.".contains(c) { c } else { '_' };
    let stem: String = stem.trim_start_matches(['.', '-']).chars().take(STEM_LENGTH).map(safe).collect();
    if stem.is_empty() { "download".to_owned() } else { stem }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_name_cannot_leave_its_header_or_its_folder() {
        for (stem, name) in [("a-1.fit", "a-1.fit"), ("../x\"\r\n;é", "_x_____"), ("-.", "download")] {
            let response = download(stem, "csv", "a");
            assert_eq!(
                response.headers()[CONTENT_DISPOSITION],
                format!("attachment; filename=\"{name}.csv\"")
            );
        }
    }
}
