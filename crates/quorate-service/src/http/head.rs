//! Limits of the head of a request. hyper has the same ones, but its refusal has no body that could name them.

use axum::http::StatusCode;

use super::error::ApiError;

/// Maximum size of the request line and the headers together, in bytes. hyper takes no longer URL.
const HEAD_BYTES_MAX: usize = 65_534;

/// Maximum number of headers.
const HEADERS_MAX: usize = 100;

/// Measures the head of a request while it arrives.
#[derive(Debug, Default)]
pub(super) struct HeadSize {
    /// Which request of its connection this is.
    request: u64,
    bytes: usize,
    /// Complete lines, including the request line.
    lines: usize,
    is_in_line: bool,
    is_complete: bool,
}

impl HeadSize {
    /// Adds bytes of a request. Returns the response if its head is too large.
    pub(super) fn add(&mut self, request: u64, bytes: &[u8], url_advice: &str) -> Option<Vec<u8>> {
        if request != self.request {
            *self = Self { request, ..Self::default() };
        }
        for byte in bytes {
            if self.is_complete {
                break;
            }
            self.bytes = self.bytes.saturating_add(1);
            match byte {
                b'\r' => {}
                b'\n' if std::mem::take(&mut self.is_in_line) => self.lines = self.lines.saturating_add(1),
                // Empty lines may precede a request.
                b'\n' => self.is_complete = self.lines > 0,
                _ => self.is_in_line = true,
            }
            if self.is_too_large() {
                return Some(self.refusal(url_advice));
            }
        }
        None
    }

    fn is_too_large(&self) -> bool {
        self.bytes > HEAD_BYTES_MAX || self.lines > HEADERS_MAX + 1
    }

    fn refusal(&self, url_advice: &str) -> Vec<u8> {
        let (status, error) = if self.lines == 0 {
            let error = format!(
                "the URL is too long, the limit is {HEAD_BYTES_MAX} bytes with the headers{url_advice}"
            );
            (StatusCode::URI_TOO_LONG, error)
        } else {
            let error = format!(
                "the headers are too large, the limit is {HEADERS_MAX} headers, and {HEAD_BYTES_MAX} bytes with the URL: send \
                 fewer or shorter ones"
            );
            (StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE, error)
        };
        raw_error(status, "too_large", &error)
    }
}

/// A whole response, for a request that does not reach hyper.
pub(super) fn raw_error(status: StatusCode, code: &'static str, error: &str) -> Vec<u8> {
    let body = serde_json::to_string(&ApiError::new(status, code, error).body()).unwrap_or_default();
    let headers = "content-type: application/json\r\ncache-control: no-store\r\nconnection: close";
    format!("HTTP/1.1 {status}\r\n{headers}\r\ncontent-length: {}\r\n\r\n{body}", body.len()).into_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The first line of the refusal of a request that arrives in pieces.
    fn refusal(request: &str) -> Option<String> {
        let mut size = HeadSize::default();
        let response = request.as_bytes().chunks(7).find_map(|piece| size.add(0, piece, ""))?;
        String::from_utf8(response).unwrap().lines().next().map(str::to_owned)
    }

    #[test]
    fn only_the_head_counts() {
        let headers = |count| format!("\r\nPUT / HTTP/1.1\r\n{}\r\n", "a: b\r\n".repeat(count));
        assert_eq!(refusal(&(headers(HEADERS_MAX) + &"line\n".repeat(20_000))), None);
        assert_eq!(
            refusal(&headers(HEADERS_MAX + 1)).unwrap(),
            "HTTP/1.1 431 Request Header Fields Too Large"
        );
        assert_eq!(refusal(&"a".repeat(HEAD_BYTES_MAX)), None);
        assert_eq!(refusal(&"a".repeat(HEAD_BYTES_MAX + 1)).unwrap(), "HTTP/1.1 414 URI Too Long");
    }

    #[test]
    fn each_request_is_measured_on_its_own() {
        let mut size = HeadSize::default();
        assert_eq!(size.add(0, b"GET / HTTP/1.1\r\n\r\n", ""), None);
        assert!(size.add(2, &vec![b'a'; HEAD_BYTES_MAX + 1], "").is_some());
    }
}
