//! Shows text that comes from a user, a peer or the name of a file: in errors, logs, terminals and commands to copy.

use std::borrow::Cow;
use std::ffi::OsStr;

/// Maximum length of a word in a [shortened] message, in bytes.
const WORD_BYTES_MAX: usize = 256;

/// Maximum length of a [shortened] message, in bytes.
const MESSAGE_BYTES_MAX: usize = 2048;

/// Replaces what was cut.
const CUT: &str = "…";

/// The text as one line that a terminal only displays. The escapes are those of JSON, so JSON keeps its meaning.
pub fn escaped(text: &str) -> Cow<'_, str> {
    if !text.contains(is_active) {
        return text.into();
    }
    let mut shown = String::with_capacity(text.len());
    for character in text.chars() {
        match character {
            '\n' | '\r' | '\t' => shown.extend(character.escape_default()),
            _ if is_active(character) => shown.push_str(&format!("\\u{:04x}", u32::from(character))),
            _ => shown.push(character),
        }
    }
    shown.into()
}

/// As [`escaped`], with `\xff` for a byte that is not part of UTF-8.
pub fn escaped_bytes(bytes: &[u8]) -> String {
    bytes.utf8_chunks().map(|chunk| escaped(chunk.valid()).into_owned() + &hex(chunk.invalid())).collect()
}

/// A message that may repeat any input, as one short line.
pub fn message(text: &str) -> String {
    escaped(&shortened(text)).into_owned()
}

/// Cuts long words to their beginning. If the message is still too long, cuts its middle: its end names the way out.
fn shortened(message: &str) -> String {
    let mut short = String::new();
    for word in message.split_inclusive(' ') {
        if word.len() <= WORD_BYTES_MAX {
            short.push_str(word);
            continue;
        }
        // Keep what closes a quotation.
        let closing = last(word, 3).rsplit(char::is_alphanumeric).next().unwrap_or_default();
        short.extend([first(word, WORD_BYTES_MAX / 2), CUT, closing]);
    }
    if short.len() <= MESSAGE_BYTES_MAX {
        return short;
    }
    [first(&short, MESSAGE_BYTES_MAX / 4), CUT, last(&short, MESSAGE_BYTES_MAX / 8)].concat()
}

/// One argument of a command, such that a shell passes it on unchanged.
pub fn quoted(argument: impl AsRef<OsStr>) -> String {
    let bytes = argument.as_ref().as_encoded_bytes();
    let is_plain = |character: char| character.is_alphanumeric() || "-_./:,@+".contains(character);
    match std::str::from_utf8(bytes) {
        Ok(text) if !text.is_empty() && text.chars().all(is_plain) => text.to_owned(),
        Ok(text) if !text.contains(is_active) => format!("'{}'", text.replace('\'', r"'\''")),
        // Only these quotes have escapes. An octal one ends after three digits in every shell.
        _ => {
            let byte = |byte: &u8| match char::from(*byte) {
                plain if plain.is_ascii() && is_plain(plain) => plain.to_string(),
                _ => format!("\\{byte:03o}"),
            };
            format!("$'{}'", bytes.iter().map(byte).collect::<String>())
        }
    }
}

/// Whether a character controls a terminal, ends a line, or changes the order of the text around it.
pub(crate) fn is_active(character: char) -> bool {
    character.is_control() || matches!(character, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("\\x{byte:02x}")).collect()
}

/// The whole characters among the first bytes of a text.
fn first(text: &str, bytes: usize) -> &str {
    (0..=bytes).rev().find_map(|end| text.get(..end)).unwrap_or_default()
}

/// The whole characters among the last bytes of a text.
fn last(text: &str, bytes: usize) -> &str {
    (text.len().saturating_sub(bytes)..=text.len()).find_map(|start| text.get(start..)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use std::os::unix::ffi::OsStrExt as _;
    use std::process::Command;

    use super::*;

    const ACTIVE: &str = "a\n\r\t\u{1b}]0;title\u{7}\u{7f}\u{9b}2J\u{2028}\u{202e}z";

    #[test]
    fn only_what_a_terminal_would_obey_is_escaped() {
        assert_eq!(escaped(ACTIVE), r"a\n\r\t\u001b]0;title\u0007\u007f\u009b2J\u2028\u202ez");
        let plain = "ключ \"é\" 鍵 מפתח 👩‍🔬 C:\\dir";
        assert_eq!(escaped(plain), plain);
        assert_eq!(escaped_bytes(b"\xc3\xa9\x9b\xff\x1b"), r"é\x9b\xff\u001b");
    }

    #[test]
    fn escaped_json_has_the_same_value() {
        let json = serde_json::to_string(ACTIVE).unwrap();
        assert_eq!(serde_json::from_str::<String>(&escaped(&json)).unwrap(), ACTIVE);
    }

    #[test]
    fn a_message_keeps_its_own_words_and_the_beginning_of_the_input() {
        let long = "é".repeat(100_000);
        let expected = format!("unknown field `{}…`, expected `keys`", "é".repeat(63));
        assert_eq!(message(&format!("unknown field `{long}`, expected `keys`")), expected);
        for input in ["a ", "é ", "\u{1b}", "\n "] {
            let short = message(&format!("there is no {}: remove it", input.repeat(100_000)));
            assert!(short.len() <= MESSAGE_BYTES_MAX && !short.contains(is_active), "{short}");
            assert!(short.starts_with("there is no ") && short.ends_with(": remove it"), "{short}");
        }
        assert_eq!(message("a  short one "), "a  short one ");
    }

    #[test]
    fn a_shell_reads_what_was_quoted() {
        assert_eq!(quoted("/var/lib/données-1"), "/var/lib/données-1");
        let texts = ["", "my data", "it's", "$HOME `id` \"a\" \\ !", "~", "*", "[::1]:7400", "a;b", ACTIVE];
        for argument in texts.map(str::as_bytes).into_iter().chain([&b"\xff'\\1"[..]]) {
            let word = quoted(OsStr::from_bytes(argument));
            assert_eq!(escaped(&word), word);
            let printed = Command::new("bash").args(["-c", &format!("printf '<%s>' {word}")]).output();
            assert_eq!(printed.unwrap().stdout, [b"<", argument, b">"].concat(), "{word}");
        }
    }
}
