//! Files and directories that a command must not accept.

use std::fs;

use super::{SNAPSHOT, call, directory_with, error, unpack};

#[test]
fn a_restore_does_not_take_an_empty_database_for_its_mark() {
    let directory = directory_with("snap.db", &unpack(SNAPSHOT));
    let member = directory.path().join("d/member");
    for file in ["snap/db", "wal/0.wal"].map(|it| member.join(it)) {
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(file, "").unwrap();
    }
    let line = "snapshot restore $/snap.db --data-dir $/d";
    let rejected = "data-dir \"$/d\" not empty or could not be read";
    assert_eq!(error(&directory, line), (1, rejected.to_owned()));
    // By itself, it is a mark whose content a power failure has lost.
    fs::remove_file(member.join("wal/0.wal")).unwrap();
    call(&directory, line).unwrap();
}
