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
fn files_that_were_edited_or_joined_lose_no_block() {
    let [first, second] = [b"a", b"b"].map(|der| encode("CERTIFICATE", der));
    let key = encode("PRIVATE KEY", b"a");
    for text in [
        format!("\u{feff}{first}\u{feff}{second}\u{feff}{key}"),
        format!("{}{}\u{feff}{key}", first.trim_end(), second.trim_end()),
        format!("{}%\n{} # CA\n{}%", first.trim_end(), second.trim_end(), key.trim_end()),
        format!("{first}{second}{key}").replace('\n', "\r"),
    ] {
        let found: Vec<u8> = certificates(text.as_bytes()).iter().flat_map(|der| der.to_vec()).collect();
        assert_eq!(found, b"ab", "{text:?}");
        assert!(private_key(text.as_bytes()).is_ok(), "{text:?}");
    }
}

#[test]
fn a_certificate_that_is_commented_out_or_cut_off_is_counted_but_not_read() {
    let whole = encode("CERTIFICATE", b"a");
    let text = format!("#{whole}{whole}{}", &whole[..30]);
    assert_eq!((certificates(text.as_bytes()).len(), count_certificate_starts(text.as_bytes())), (1, 3));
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
