//! Decimal numbers of any length, compared as text.

/// No float has more significant digits, or more digits before the point.
const DIGITS_MAX: usize = 800;

/// A number as JSON writes it. It may come from a string, so `007`, `+7` and `.5` are allowed.
pub(super) struct Numeral<'a> {
    text: &'a str,
    is_negative: bool,
    /// The digits before the point.
    whole: &'a str,
    /// The digits after the point.
    fraction: &'a str,
    exponent: Option<i32>,
}

impl<'a> Numeral<'a> {
    pub(super) fn parse(text: &'a [u8]) -> Option<Self> {
        if !matches!(text.first()?, b'-' | b'+' | b'.' | b'0'..=b'9') {
            return None;
        }
        let text = str::from_utf8(text).ok()?;
        let unsigned = text.strip_prefix(['-', '+']).unwrap_or(text);
        let (digits, exponent) = match unsigned.split_once(['e', 'E']) {
            Some((digits, exponent)) => (digits, Some(exponent.parse().ok()?)),
            None => (unsigned, None),
        };
        let (whole, fraction) = digits.split_once('.').unwrap_or((digits, ""));

        let is_valid = whole.len() + fraction.len() > 0
            && whole.bytes().chain(fraction.bytes()).all(|it| it.is_ascii_digit());
        is_valid.then_some(Self { text, is_negative: text.starts_with('-'), whole, fraction, exponent })
    }

    /// The same text for all spellings of a number: `15e-1` for `1.50`.
    pub(super) fn canonical(&self) -> String {
        let digits = [self.whole, self.fraction].concat();
        let without_tail = digits.trim_end_matches('0');
        let significant = without_tail.trim_start_matches('0');
        if significant.is_empty() {
            return "0".to_owned();
        }

        let exponent =
            i64::from(self.exponent.unwrap_or(0)) + self.whole.len() as i64 - without_tail.len() as i64;
        let sign = if self.is_negative { "-" } else { "" };
        format!("{sign}{significant}e{exponent}")
    }

    /// Whether `written` is the float that is nearest to this number, and the surplus digits mean nothing.
    pub(super) fn loses_only_fraction_as(&self, written: &Self) -> bool {
        if written.fraction.is_empty() && written.exponent.is_none() {
            return false;
        }
        let fits_f64 =
            self.text.parse::<f64>() == written.text.parse() && self.fits(|text| text.parse().ok());
        let fits_f32 = self.text.parse::<f32>() == written.text.parse()
            && self.fits(|text| text.parse::<f32>().ok().map(f64::from));
        fits_f64 || fits_f32
    }

    /// Whether a kind of float has room for the whole part of this number, or is printed with exactly these digits.
    fn fits(&self, nearest: fn(&str) -> Option<f64>) -> bool {
        let digits = [self.whole, self.fraction].concat();
        let significant = digits.trim_start_matches('0').len();
        let is_printed = self.exponent.is_some()
            && significant <= DIGITS_MAX
            && nearest(self.text).is_some_and(|float| {
                let printed = format!("{float:.*e}", significant.saturating_sub(1));
                Numeral::parse(printed.as_bytes()).is_some_and(|it| it.canonical() == self.canonical())
            });

        let exponent = self.exponent.unwrap_or(0) as isize;
        let whole_count = self.whole.len().saturating_add_signed(exponent).min(DIGITS_MAX);
        let whole = String::from_iter(digits.chars().chain(std::iter::repeat('0')).take(whole_count));
        let whole = whole.trim_start_matches('0');
        is_printed || whole.is_empty() || nearest(whole).is_some_and(|float| format!("{float:.0}") == whole)
    }
}

/// The offset of the last digit that a type must keep of a scalar: that of its last fraction, or else the units of a number.
///
/// Zeros at the end of a fraction do not count. Other strings have no such digit, because they may be names or codes.
pub(super) fn last_digit(token: &[u8]) -> Option<usize> {
    let digits_from = |start: usize| token.iter().skip(start).take_while(|it| it.is_ascii_digit());
    let point = token
        .windows(3)
        .rposition(|it| matches!(it, [_, b'.', b'0'..=b'9'] | [b'0'..=b'9', b',', b'0'..=b'9']));
    if let Some(start) = point.map(|point| point + 2)
        && let Some((offset, _)) = digits_from(start).enumerate().filter(|(_, digit)| **digit != b'0').last()
    {
        return Some(start + offset);
    }

    let content = token.strip_prefix(b"\"").and_then(|rest| rest.strip_suffix(b"\""));
    let numeral = Numeral::parse(content.unwrap_or(token))?;
    let start = usize::from(content.is_some()) + usize::from(numeral.text.starts_with(['-', '+']));
    Some(start + numeral.whole.len().checked_sub(1)?)
}

/// Towards a neighbouring number.
#[derive(Clone, Copy)]
pub(super) enum Step {
    Up,
    Down,
}

impl Step {
    /// Changes the digits at the end of a text by one. They wrap around if all are nines, or zeros.
    pub(super) fn take(self, text: &mut [u8]) {
        let number = text.iter_mut().rev().take_while(|it| matches!(**it, b'0'..=b'9' | b'.'));
        for digit in number.filter(|it| **it != b'.') {
            match (self, *digit) {
                (Self::Up, b'9') => *digit = b'0',
                (Self::Down, b'0') => *digit = b'9',
                (Self::Up, _) => return *digit += 1,
                (Self::Down, _) => return *digit -= 1,
            }
        }
    }
}
