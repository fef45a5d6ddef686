//! Text from objects cannot drive the terminal.

use api_machinery::terminal;
use serde_json::Value;
use why::{Cause, Explanation};

#[test]
fn every_field_is_escaped_in_text_and_json() {
    let text = || "é\u{1b}[2J\u{7}\r\u{8}\u{7f}\u{9b}\u{202e}\nforged".to_owned();
    let mut cause = Cause::default();
    (cause.objects, cause.what, cause.fix) = (vec![text()], text(), Some(text()));
    cause.because = vec![cause.clone()];
    let explanation = Explanation {
        api_version: text(),
        kind: text(),
        namespace: text(),
        name: text(),
        state: text(),
        causes: vec![cause],
        unseen: vec![text()],
    };
    let object = explanation.to_object("default");
    for printed in [explanation.to_string(), terminal::json(&object)] {
        assert!(printed.chars().all(|character| matches!(character, ' '..='~' | '\n' | 'é')), "{printed:?}");
        assert!(!printed.contains("\nforged"), "{printed:?}");
    }
    assert!(explanation.to_string().starts_with(r"é\u{1b}[2J"));
    assert_eq!(serde_json::from_str::<Value>(&terminal::json(&object)).unwrap(), object);
}
