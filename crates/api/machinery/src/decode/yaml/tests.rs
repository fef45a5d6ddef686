//! The expected values are those that upstream's YAML library gives.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::json;

use super::*;

fn read(text: &str) -> Decoded {
    decode(text.as_bytes(), None).unwrap_or_else(|error| panic!("{text:?}: {error}"))
}

#[test]
fn scalars_follow_yaml_1_1() {
    let typed = [
        ("y Yes ON true", json!(true)),
        ("n NO off False", json!(false)),
        ("~ null NULL", json!(null)),
        ("420 0644 0o644 0x1A4 0b110100100 4_2_0 +420 420.0 4.2e2 420.", json!(420)),
        ("-0644 -0x1a4", json!(-420)),
        ("089", json!(89)),
        (".5 +.5 5e-1", json!(0.5)),
        ("18446744073709551615", json!(u64::MAX)),
    ];
    for (texts, expected) in typed {
        for text in texts.split(' ') {
            assert_eq!(read(&format!("a: {text}")).value["a"], expected, "{text}");
        }
    }
    for text in "12345e678 yEs nULL 1:30 2001-01-01 1.2.3 0x 0x+1 1e +inf nan _1 ._5 . + << = 500m".split(' ')
    {
        assert_eq!(read(&format!("a: {text}")).value["a"], text);
    }
    let tagged = read("[!!str 0644, '0644', !!int '0644', !!float 1, !!binary aGk=, !custom 1, !!null '']");
    assert_eq!(tagged.value, json!(["0644", "0644", 420, 1, "hi", "1", null]));
    assert_eq!(read(r#"{"a": [1.0, 1.5]}"#).value, json!({"a": [1, 1.5]}));
}

#[test]
fn any_scalar_but_null_is_a_key() {
    let value = read("{on: a, 010: b, 1.50: c, 1e6: d, .inf: e, '<<': f}").value;
    assert_eq!(value, json!({"true": "a", "8": "b", "1.5": "c", "1e+06": "d", ".inf": "e", "<<": "f"}));
    for text in ["~: a", "[a]: b", "a: !!int x", "a: &a [*a]", "a: *b", "<<: 1", "a: \u{1b}"] {
        assert!(decode(text.as_bytes(), None).is_err(), "{text}");
    }
}

#[test]
fn a_lone_dash_is_a_string_in_flow_collections() {
    let value = read("a: [cat, -]\nb: [-,-, {c: -}]\nd: \"[x, -] \\uf8e0\"\ne: |\n  [y, -]\n").value;
    let expected =
        json!({"a": ["cat", "-"], "b": ["-", "-", {"c": "-"}], "d": "[x, -] \u{f8e0}", "e": "[y, -]\n"});
    assert_eq!(value, expected);
}

#[test]
fn other_syntax_of_go_yaml_is_accepted() {
    for (text, expected) in [
        ("a: \"é\"#c", json!("é")),
        ("a: [b,#c\n  d]#e", json!(["b", "d"])),
        ("a: |#c\n  x\n", json!("x\n")),
        (r#"a: "it\'s \\' \"""#, json!("it's \\' \"")),
        ("a: {\n\t\"b\": [\n\t\t\"c\"\n\t]\n}", json!({"b": ["c"]})),
        ("a:\n  b: {\n\t\"c\": 1\n\t}", json!({"b": {"c": 1}})),
        ("a: [it's:, b:]", json!(["it's:", "b:"])),
    ] {
        assert_eq!(read(text).value["a"], expected, "{text}");
    }
    let error = decode(b"a:\n  b:\n\tc: 1\n", None).expect_err("a tab").to_string();
    assert_eq!(error, "yaml: line 3: found a tab character where an indentation space is expected");
    let dashes = format!("a: [{}]\n#{}", "-,".repeat(100), "x".repeat(1 << 20));
    for text in ["a:\n\tb: 1\n", r#"a: "\d""#, &dashes] {
        assert!(decode(text.as_bytes(), None).is_err(), "{text:.20}");
    }
}

#[test]
fn encodings_line_ends_and_document_markers_change_nothing() {
    let plain = "a: |\n  é\n  x\nb: 1\n";
    let mut files: Vec<Vec<u8>> = [
        format!("\u{feff}{plain}"),
        plain.replace('\n', "\r\n"),
        format!("# comment\n---\n{plain}---"),
        format!("%YAML 1.1\n---\n{plain}...\n---\n# nothing\n---\n"),
        plain.replace("b: 1", "b:\t1\t# comment"),
    ]
    .map(String::into_bytes)
    .into();
    for bytes in [u16::to_le_bytes, u16::to_be_bytes] {
        files.push(format!("\u{feff}{plain}").encode_utf16().flat_map(bytes).collect());
    }
    for file in files {
        let expected = Decoded { value: json!({"a": "é\nx\n", "b": 1}), ..Decoded::default() };
        assert_eq!(decode(&file, None), Ok(expected), "{}", String::from_utf8_lossy(&file));
    }
    assert_eq!(read("a: |\n  x").value["a"], "x");
    let first = read("a: 1\n---\nb: 2\n");
    assert_eq!((first.value, first.findings), (json!({"a": 1}), vec![FURTHER_DOCUMENTS.to_owned()]));
}

#[test]
fn merge_keys_apply_in_order() {
    let value =
        read("x: &x {a: 1, b: 1}\nz: &z {b: 2, c: 2}\np: {<<: [*x, *z], a: 3}\nq: {a: 3, <<: *x}\n").value;
    assert_eq!(value["p"], json!({"a": 3, "b": 1, "c": 2}));
    assert_eq!(value["q"], json!({"a": 1, "b": 1}));
}

#[test]
fn duplicate_keys_are_reported_with_their_lines() {
    let mut decoded = read("a: 1\na:\nb: {}\nb:\n  1: x\n  1: z\n");
    assert_eq!(decoded.value, json!({"a": null, "b": {"1": "z"}}));
    decoded.findings.push("unknown field \"c\"".to_owned());
    let strict = crate::structural::FieldValidation::Strict;
    let refused = strict.evaluate_with_duplicate_keys(decoded.findings, decoded.duplicate_keys, "T", "v1");
    assert_eq!(
        refused.expect_err("it is strict").message(),
        "T in version \"v1\" cannot be handled as a T: strict decoding error: \
         yaml: unmarshal errors:\n  line 2: key \"a\" already set in map\n  line 6: key 1 already set in map\n  \
         line 5: key \"b\" already set in map, unknown field \"c\""
    );
    assert_eq!(read("{\"a\": 1,\n\"a\": 2}").findings, ["line 2: key \"a\" already set in map"]);
}

#[test]
fn aliases_cannot_exceed_the_depth_limit() {
    let nested = |inner: &str| format!("{}{inner}{}", "[".repeat(100), "]".repeat(100));
    let text = format!("a: &a {}\n", nested(""));
    assert!(read(&text).value["a"].is_array());
    assert_eq!(decode(format!("{text}b: {}\n", nested("*a")).as_bytes(), None), Err(DecodeError::TooDeep));
}

#[test]
fn configuration_files_are_read_into_types() {
    #[derive(Debug, Default, PartialEq, Deserialize)]
    #[serde(default, deny_unknown_fields)]
    struct File {
        reserved: BTreeMap<String, String>,
        names: Vec<String>,
        enabled: bool,
        port: Option<u16>,
    }
    let file: File = from_str("reserved: {<<: {cpu: 1}, cpu: 1.50}\nnames:\nenabled: yes\nport: '80'\n---\n")
        .expect("valid");
    let reserved = [("cpu".to_owned(), "1.50".to_owned())].into();
    assert_eq!(file, File { reserved, names: Vec::new(), enabled: true, port: Some(80) });
    assert_eq!(from_str::<File>("# nothing\n"), Ok(File::default()));
    for (text, expected) in [
        ("names: []\nport: 70000", "line 2: port: invalid value"),
        ("port: 1\nport: 2", "line 2: key \"port\" already set in map"),
        ("prot:", "unknown field `prot`"),
        ("port: 1\n---\nport: 2", "more than one document"),
    ] {
        let error = from_str::<File>(text).expect_err(text).to_string();
        assert!(error.contains(expected), "{text}: {error}");
    }
}
