//! Keys, identity files and the cipher, without a store.

use super::*;
use crate::position::{Digest, DigestKey};

fn generate() -> PrivateKey {
    PrivateKey::generate(&[])
}

fn decrypt(
    keyring: &Keyring,
    encryption: &Encryption,
    file: &[u8],
) -> Result<Vec<u8>, DecryptionError> {
    let mut plaintext = Vec::new();
    keyring.decrypt(Some(encryption.keys()), file, &mut plaintext)?;
    Ok(plaintext)
}

#[test]
fn any_one_key_decrypts_and_only_a_complete_file() {
    let (archive, recovery) = (generate(), generate());
    let encryption =
        Encryption::new(vec![generate(), archive.clone()], vec![recovery.public()]).unwrap();
    assert_eq!(encryption.keys().all(), [archive.id(), recovery.id()]);
    // Exactly two chunks, so that a file can end at the boundary between them.
    let plaintext = vec![7; 128 << 10];
    let file = encryption.encrypt(&plaintext[..], Vec::new()).unwrap();
    let [archive, recovery, other] =
        [archive, recovery, generate()].map(|key| Keyring::from_iter([key]));
    for keyring in [&archive, &recovery] {
        assert_eq!(decrypt(keyring, &encryption, &file).unwrap(), plaintext);
    }
    let is_corrupt = |file: &[u8]| {
        matches!(
            decrypt(&recovery, &encryption, file),
            Err(DecryptionError::Corrupt(_))
        )
    };
    for length in [0, 10, 100, file.len() - (64 << 10) - 16, file.len() - 1] {
        assert!(is_corrupt(&file[..length]), "{length} bytes");
    }
    assert!(is_corrupt(&[&file[..], b"x"].concat()));
    for at in (0..600).step_by(7).chain([file.len() - 1]) {
        let mut flipped = file.clone();
        flipped[at] ^= 1;
        assert!(is_corrupt(&flipped), "byte {at}");
    }
    for file in [&file[..], &file[..10]] {
        assert!(matches!(
            decrypt(&other, &encryption, file),
            Err(DecryptionError::MissingKey(_))
        ));
    }
}

#[test]
fn a_post_quantum_recovery_key_gets_a_post_quantum_archive_key() {
    let recovery = age::pq::Identity::generate();
    let public = PublicKey::parse_list(&recovery.to_public().to_string()).unwrap();
    let encryption = Encryption::new(vec![PrivateKey::generate(&public)], public.clone()).unwrap();
    let file = encryption.encrypt(&b"text"[..], Vec::new()).unwrap();
    let text = age::secrecy::ExposeSecret::expose_secret(&recovery.to_string()).to_owned();
    let keyring = IdentityFile::parse(text.as_bytes()).unwrap().into();
    assert_eq!(decrypt(&keyring, &encryption, &file).unwrap(), b"text");
    assert!(
        Encryption::new(vec![generate()], public)
            .err()
            .unwrap()
            .to_string()
            .contains("post-quantum")
    );
}

#[test]
fn a_writer_needs_separate_recovery_keys() {
    let key = generate();
    let error = |recovery| {
        Encryption::new(vec![key.clone()], recovery)
            .err()
            .unwrap()
            .to_string()
    };
    assert!(error(Vec::new()).contains("1 to 3 recovery keys, not 0"));
    assert!(error([(); 4].map(|()| generate().public()).into()).contains("not 4"));
    assert!(error(vec![key.public()]).contains("would be lost with this host"));
}

#[test]
fn an_identity_file_is_read_however_it_was_saved() {
    let key = generate();
    let clean = format!(
        "# created: today\n# public key: {}\n{}\n",
        key.public(),
        key.expose()
    );
    let utf16 = |order: fn(u16) -> [u8; 2]| -> Vec<u8> {
        format!("\u{feff}{clean}")
            .replace('\n', "\r\n")
            .encode_utf16()
            .flat_map(order)
            .collect()
    };
    for bytes in [
        clean.clone().into(),
        clean.trim_end().into(),
        clean.replace('\n', "\r\n").into(),
        clean.replace('\n', "\r").into(),
        clean.replace('\n', " \t\n\n  ").into(),
        format!("\u{feff}{clean}").into(),
        [b"# caf\xe9\n", clean.as_bytes()].concat(),
        utf16(u16::to_le_bytes),
        utf16(u16::to_be_bytes),
    ] {
        let keyring: Keyring = IdentityFile::parse(&bytes).unwrap().into();
        assert!(keyring.has(key.id()));
    }
}

#[test]
fn an_identity_file_in_another_encoding_is_rejected_with_its_cause() {
    let clean = format!("{}\n", generate().expose());
    let marked = format!("\u{feff}{clean}");
    let unmarked_utf16 = clean.encode_utf16().flat_map(u16::to_le_bytes);
    let utf32 = marked.chars().flat_map(|it| u32::from(it).to_le_bytes());
    for (bytes, cause) in [
        (
            unmarked_utf16.collect(),
            "line 1, because of the character U+0000",
        ),
        (utf32.collect(), "line 1, because of the character U+0000"),
        (
            marked.repeat(2).into_bytes(),
            "line 2, because of the character U+FEFF",
        ),
    ] {
        let error = IdentityFile::parse(&bytes).err().unwrap().to_string();
        assert!(
            error.contains(cause) && error.contains("as UTF-8"),
            "{error}"
        );
    }
}

#[test]
fn errors_name_the_cause_and_never_quote_a_key() {
    let (secret, public) = (generate().expose(), generate().public().to_string());
    let of_file = |text: &str| {
        IdentityFile::parse(text.as_bytes())
            .err()
            .unwrap()
            .to_string()
    };
    let of_list = |text: &str| PublicKey::parse_list(text).err().unwrap().to_string();
    for (error, expected) in [
        (of_file("# nothing\n"), "contains no key"),
        (
            of_file(&format!("\r\n{}", &secret[..70])),
            "no valid key in line 2",
        ),
        (of_file(&public), "has a public key in line 1"),
        (of_file("age-encryption.org/v1\n"), "is encrypted"),
        (of_list(&secret), "is a private key"),
        (of_list(&public[..50]), "is mistyped"),
        (
            of_list("age1qqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqq5cu47z"),
            "is mistyped",
        ),
        (
            IdentityFile::read(secret.as_ref())
                .err()
                .unwrap()
                .to_string(),
            "is a private key",
        ),
        (of_list("ssh-ed25519 AAAA"), "SSH key"),
    ] {
        assert!(
            error.contains(expected) && !error.contains(&secret[16..30]),
            "{error}"
        );
    }
}

#[test]
fn a_keyed_digest_depends_on_the_key() {
    let digest = Digest(5);
    let [one, other] = [(); 2].map(|()| DigestKey::random().apply(digest));
    assert!(one != other && one != digest);
    assert_eq!(DigestKey::default().apply(digest), digest);
}
