//! The expected values are those of Go 1.26.

use super::*;

/// A paragraph for each key: first as `x509.MarshalPKCS8PrivateKey` writes it, then in other forms that `tls.X509KeyPair` takes.
const KEYS: &str = include_str!("keys_for_tests.pem");

#[test]
fn every_form_of_a_key_gives_the_same_signing_key() {
    for paragraph in KEYS.split("\n\n") {
        let name = paragraph.lines().next().expect("a heading");
        let forms: Vec<Pem> = blocks(paragraph.as_bytes()).collect();

        for (index, form) in forms.iter().enumerate() {
            for label in ["PRIVATE KEY", "EC PRIVATE KEY", "RSA PRIVATE KEY"] {
                let text =
                    [encode("EC PARAMETERS", b"a"), encode(label, form.contents())].join("Bag Attributes\n");
                let key = private_key(text.replace('\n', "\r\n").as_bytes()).expect(name);
                assert_eq!(key.secret_der(), forms[0].contents(), "{name}: form {index} as {label}");
            }
        }
    }
}

#[test]
fn elliptic_keys_are_written_as_go_writes_them() {
    for paragraph in KEYS.split("\n\n") {
        let forms: Vec<Pem> = blocks(paragraph.as_bytes()).collect();
        let expected = forms.iter().find(|form| form.tag() == "EC PRIVATE KEY").unwrap_or(&forms[0]);
        assert_eq!(encode_private_key(forms[0].contents()), encode(expected.tag(), expected.contents()));
    }
}

#[test]
fn an_encrypted_key_is_told_from_a_missing_one() {
    let legacy = encode("RSA PRIVATE KEY", b"a").replacen('\n', "\nDEK-Info: AES-128-CBC,00\n\n", 1);
    assert_eq!(private_key(legacy.as_bytes()), Err(KeyError::Encrypted));
    assert_eq!(private_key(encode("ENCRYPTED PRIVATE KEY", b"a").as_bytes()), Err(KeyError::Encrypted));
    assert_eq!(private_key(encode("PUBLIC KEY", b"a").as_bytes()), Err(KeyError::Missing));
}

#[test]
fn a_file_may_start_with_a_byte_order_mark() {
    let saved = |label| format!("\u{feff}{}", encode(label, b"a"));
    assert_eq!(certificates(saved("CERTIFICATE").as_bytes()).len(), 1);
    assert!(private_key(saved("PRIVATE KEY").as_bytes()).is_ok());
}

#[test]
fn malformed_blocks_are_skipped() {
    // `<` and `>` stand for the first and the last line of a block. `YQ==` is `a`, and `Yg==` is `b`.
    for (text, expected) in [
        ("text\n<\nYQ==\n>\ntext\n<\nYg==\n>", "ab"),
        ("< \r\n Y Q\t\r\n\r\n==\r\n>\t\r\n", "a"),
        ("<\nName: a:b\nYQ==\n>\n", "a"),
        ("<\nName: a\n\nYQ==\n>\n", "a"),
        ("<\nYR==\n>\n", "a"),
        (" <\nYQ==\n>\n<\nYg==\n>\n", "b"),
        ("<\nYQ==\n >\n<\nYg==\n>\n", "b"),
        ("<\nYQ==\n<\nYg==\n>\n", "b"),
        ("<\nYQ\n>\n<\nYg==\n>\n", "b"),
        ("<\nYQ==\n-----END OTHER-----\n<\nYg==\n>\n", "b"),
        ("<\nYQ==\n><\nYg==\n>\n", ""),
        ("< YQ== >\n", ""),
        ("\u{feff}<\nYQ==\n>\n", ""),
    ] {
        let pem = text.replace('<', "-----BEGIN X-----").replace('>', "-----END X-----");
        let found: Vec<u8> = blocks(pem.as_bytes()).flat_map(Pem::into_contents).collect();
        assert_eq!(found, expected.as_bytes(), "{text:?}");
    }
}
