//! What the search field of a list means: words, `!word`, `one|other`, and label selectors as for `kubectl -l`.

use anyhow::{Context as _, Error};
use api_machinery::selector::LabelSelector;

use crate::cluster::entry::Entry;
use crate::view::View;

/// An object must match all of its parts.
#[derive(Default)]
pub struct Filter {
    /// In lower case.
    words: Vec<String>,
    selectors: Vec<LabelSelector>,
    /// Nothing matches an invalid selector.
    pub error: Option<Error>,
}

impl Filter {
    pub fn of(view: &View<'_>) -> Filter {
        Filter::parse(view.location.get("q"))
    }

    fn parse(text: &str) -> Filter {
        // As in k9s. Without the flag, `app` and `!app` are words.
        let (words, selector) =
            format!(" {text}").split_once(" -l ").map_or((text.to_owned(), None), |(words, selector)| {
                (words.to_owned(), Some(selector.to_owned()))
            });
        let (mut selectors, words): (Vec<String>, Vec<String>) =
            terms(&words).into_iter().partition(|term| term.contains(['=', '(']));
        selectors.extend(selector);

        let words = words.iter().map(|word| word.to_lowercase()).collect();
        match selectors
            .iter()
            .map(|selector| LabelSelector::parse(selector).context("Invalid label selector"))
            .collect()
        {
            Ok(selectors) => Filter { words, selectors, error: None },
            Err(error) => Filter { error: Some(error), ..Filter::default() },
        }
    }

    pub fn is_empty(&self) -> bool {
        self.words.is_empty() && self.selectors.is_empty() && self.error.is_none()
    }

    pub fn matches(&self, entry: &Entry) -> bool {
        self.matches_with(entry, &entry.state.text)
    }

    /// Also looks for the words in `shown`, which a page adds to the entry.
    pub fn matches_with(&self, entry: &Entry, shown: &str) -> bool {
        let shown = shown.to_lowercase();
        let has_word = |word: &String| {
            let (is_wanted, alternatives) =
                word.strip_prefix('!').map_or((true, word.as_str()), |rest| (false, rest));
            let mut alternatives = alternatives.split('|').filter(|one| !one.is_empty()).peekable();
            alternatives.peek().is_none()
                || alternatives.any(|one| entry.mentions(one) || shown.contains(one)) == is_wanted
        };
        self.error.is_none()
            && self.selectors.iter().all(|selector| selector.matches_with(|key| entry.label(key)))
            && self.words.iter().all(has_word)
    }
}

/// Splits at the spaces that are not inside a selector, such as `app in (a, b), tier != db`.
fn terms(text: &str) -> Vec<String> {
    let words = Vec::from_iter(text.split_whitespace());
    let mut terms: Vec<String> = Vec::new();
    for (index, word) in words.iter().enumerate() {
        let is_set_operator = match word.split_once('(') {
            Some((operator, _)) => ["", "in", "notin"].contains(&operator),
            None => {
                ["in", "notin"].contains(word)
                    && words.get(index + 1).is_some_and(|next| next.starts_with('('))
            }
        };
        let is_open = |term: &String| {
            term.ends_with(',')
                || term.ends_with(" =")
                || term.ends_with(" !=")
                || term.rfind('(') > term.rfind(')')
        };

        match terms.last_mut() {
            Some(term)
                if is_set_operator
                    || word.starts_with(['=', ','])
                    || word.starts_with("!=")
                    || is_open(term) =>
            {
                term.extend([" ", word]);
            }
            _ => terms.push((*word).to_owned()),
        }
    }
    terms
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_and_selectors_are_combined() {
        let entries = [
            ("web-1", "app=web tier=Front", "Running"),
            ("api-1", "app=api", "Pending"),
            ("api-2", "app=api2", "Running"),
        ];
        let entries = entries.map(|(name, labels, status)| {
            let mut entry = Entry::default();
            (entry.name, entry.labels, entry.cells) = (name.into(), labels.into(), vec![status.into()]);
            entry
        });

        for (text, expected) in [
            ("app=api", "api-1"),
            ("app != api running", "web-1 api-2"),
            ("app in (web, api),tier=Front", "web-1"),
            ("api app notin(api)", "api-2"),
            ("!Running", "api-1"),
            ("web|pending", "web-1 api-1"),
            ("running -l !tier", "api-2"),
        ] {
            let filter = Filter::parse(text);
            let found = Vec::from_iter(
                entries.iter().filter(|entry| filter.matches(entry)).map(|entry| entry.name.as_str()),
            );
            assert_eq!(found.join(" "), expected, "{text}");
        }
        assert!(Filter::parse("app in (web").error.is_some());
    }
}
