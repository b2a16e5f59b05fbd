//! Formatting of optional values, lists and maps, and one-line summaries.

use std::fmt;
use std::fmt::{Display, Formatter};

/// Prints the value, or `None`.
pub(crate) struct Opt<'a, T>(pub(crate) &'a Option<T>);

impl<T: Display> Display for Opt<'_, T> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self.0 {
            Some(value) => value.fmt(f),
            None => f.write_str("None"),
        }
    }
}

/// Maximum length of a list that is printed in full. A longer one is shortened to this many items, the last included.
const LIST_ITEMS: usize = 5;

/// Prints `[a,b,c]`, or `[a,b,c,d,..,z]` if the list is longer than the limit.
pub(crate) struct DisplayList<I> {
    items: I,
    limit: usize,
}

impl<I> DisplayList<I> {
    /// Uses the default limit.
    pub(crate) fn short(items: I) -> Self {
        Self { items, limit: LIST_ITEMS }
    }

    /// Uses the given limit.
    pub(crate) fn up_to(limit: usize, items: I) -> Self {
        Self { items, limit }
    }
}

impl<I> Display for DisplayList<I>
where
    I: ExactSizeIterator + Clone,
    I::Item: Display,
{
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let len = self.items.len();
        f.write_str("[")?;
        for (i, item) in self.items.clone().enumerate() {
            let last = i.saturating_add(1) == len;
            if len > self.limit && i.saturating_add(1) >= self.limit && !last {
                continue;
            }
            if i > 0 {
                f.write_str(if len > self.limit && last { ",..," } else { "," })?;
            }
            item.fmt(f)?;
        }
        f.write_str("]")
    }
}

/// Prints what a closure writes.
pub(crate) struct With<F>(pub(crate) F);

impl<F: Fn(&mut Formatter<'_>) -> fmt::Result> Display for With<F> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        (self.0)(f)
    }
}

/// Writes items separated by commas.
pub(crate) fn comma_separated<T>(
    f: &mut Formatter<'_>,
    items: impl IntoIterator<Item = T>,
    write: impl Fn(&mut Formatter<'_>, T) -> fmt::Result,
) -> fmt::Result {
    for (i, item) in items.into_iter().enumerate() {
        if i > 0 {
            f.write_str(",")?;
        }
        write(f, item)?;
    }
    Ok(())
}
