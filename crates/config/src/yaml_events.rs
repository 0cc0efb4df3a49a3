//! The event stream of the YAML parser inside serde_norway, which has the lines and quoting that
//! serde hides.
//!
//! Only this parser is certain to agree with serde_norway and, like etcd's, derives from libyaml.
//! `saphyr-parser` rejects files that etcd accepts, such as a quoted value continued without
//! indentation; `libyaml-safer` panics on some.

use std::ffi::CStr;
use std::mem::MaybeUninit;

use unsafe_libyaml_norway as unsafe_yaml;

pub(super) enum YamlEvent {
    Scalar {
        value: String,
        anchor: Option<String>,
        /// Whether it has neither quotes nor a tag.
        is_plain: bool,
    },
    Alias(Option<String>),
    MappingStart {
        is_block: bool,
    },
    SequenceStart,
    /// The end of a mapping or a sequence.
    End,
}

/// The limit of serde_norway, which applies it only after parsing, in quadratic time.
pub(super) const YAML_DEPTH_MAX: usize = 128;

/// The events up to the first error, each with its line, counted from 1. `None`: the text is nested
/// too deeply.
pub(super) fn events(text: &str) -> Option<Vec<(usize, YamlEvent)>> {
    let (mut events, mut depth) = (Vec::new(), 0);
    let mut parser = MaybeUninit::<unsafe_yaml::yaml_parser_t>::uninit();
    let mut event = MaybeUninit::<unsafe_yaml::yaml_event_t>::uninit();
    let (parser, event) = (parser.as_mut_ptr(), event.as_mut_ptr());
    // SAFETY: the parser is initialized first and deleted last, does not move, and `text` outlives
    // it. An event is read only between a successful parse and its deletion.
    unsafe {
        if unsafe_yaml::yaml_parser_initialize(parser).fail {
            return Some(events);
        }
        unsafe_yaml::yaml_parser_set_encoding(parser, unsafe_yaml::YAML_UTF8_ENCODING);
        unsafe_yaml::yaml_parser_set_input_string(parser, text.as_ptr(), text.len() as u64);
        let mut has_more = true;
        while has_more
            && depth <= YAML_DEPTH_MAX
            && unsafe_yaml::yaml_parser_parse(parser, event).ok
        {
            has_more = (*event).type_ != unsafe_yaml::YAML_STREAM_END_EVENT;
            let line = (*event).start_mark.line as usize + 1;
            let converted = convert(&*event);
            match converted {
                Some(YamlEvent::MappingStart { .. } | YamlEvent::SequenceStart) => depth += 1,
                Some(YamlEvent::End) => depth -= 1,
                _ => {}
            }
            events.extend(converted.map(|event| (line, event)));
            unsafe_yaml::yaml_event_delete(event);
        }
        unsafe_yaml::yaml_parser_delete(parser);
    }
    (depth <= YAML_DEPTH_MAX).then_some(events)
}

/// # Safety
///
/// The event must come from `yaml_parser_parse` and not be deleted.
unsafe fn convert(event: &unsafe_yaml::yaml_event_t) -> Option<YamlEvent> {
    // SAFETY: the type selects the member of the union, whose strings are null or terminated by a
    // zero byte.
    unsafe {
        let text = |pointer: *mut u8| {
            let text = (!pointer.is_null()).then(|| CStr::from_ptr(pointer.cast()));
            text.map(|text| text.to_string_lossy().into_owned())
        };
        Some(match event.type_ {
            unsafe_yaml::YAML_SCALAR_EVENT => {
                let scalar = event.data.scalar;
                YamlEvent::Scalar {
                    value: text(scalar.value).unwrap_or_default(),
                    anchor: text(scalar.anchor),
                    is_plain: scalar.style == unsafe_yaml::YAML_PLAIN_SCALAR_STYLE
                        && scalar.tag.is_null(),
                }
            }
            unsafe_yaml::YAML_ALIAS_EVENT => YamlEvent::Alias(text(event.data.alias.anchor)),
            unsafe_yaml::YAML_MAPPING_START_EVENT => YamlEvent::MappingStart {
                is_block: event.data.mapping_start.style == unsafe_yaml::YAML_BLOCK_MAPPING_STYLE,
            },
            unsafe_yaml::YAML_SEQUENCE_START_EVENT => YamlEvent::SequenceStart,
            unsafe_yaml::YAML_MAPPING_END_EVENT | unsafe_yaml::YAML_SEQUENCE_END_EVENT => {
                YamlEvent::End
            }
            _ => return None,
        })
    }
}
