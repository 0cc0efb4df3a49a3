//! The names of the fields in a program's output, without the values, which vary.

use serde_json::Value;

/// Paths with their types, such as `.header.revision:number`, of the JSON values at the start.
pub(crate) fn of_json(text: &str) -> Vec<String> {
    let mut fields = Vec::new();
    let values = serde_json::Deserializer::from_str(text).into_iter();
    for value in values.map_while(Result::ok) {
        walk("", &value, &mut fields);
    }
    fields
}

fn walk(path: &str, value: &Value, fields: &mut Vec<String>) {
    match value {
        Value::Null => {}
        Value::Bool(_) => fields.push(format!("{path}:bool")),
        Value::Number(_) => fields.push(format!("{path}:number")),
        Value::String(_) => fields.push(format!("{path}:string")),
        Value::Array(items) => {
            for item in items {
                walk(&format!("{path}[]"), item, fields);
            }
        }
        Value::Object(members) => {
            for (name, member) in members {
                walk(&format!("{path}.{name}"), member, fields);
            }
        }
    }
}

/// The names in the output of `-w fields`, whose lines are `"Name" : value`.
pub(crate) fn of_fields(text: &str) -> impl Iterator<Item = &str> {
    text.lines().filter_map(|line| {
        let (name, _) = line.trim_start().strip_prefix('"')?.split_once('"')?;
        Some(name)
    })
}
