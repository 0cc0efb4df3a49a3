//! The getters and setters that the `raft` crate and this server use, and the crate's size and codec trait.

use bytes::Bytes;

use crate::eraftpb::*;

macro_rules! accessors {
    ($message:ident { $($kind:ident $field:ident $(: $type:ty)? => $($name:ident)+;)* }) => {
        impl $message {
            $(accessors!(@$kind $field $(: $type)? => $($name)+);)*

            pub fn default_ref() -> &'static Self {
                ::protobuf::Message::default_instance()
            }
        }

        impl ::protobuf::Clear for $message {
            fn clear(&mut self) {
                ::prost::Message::clear(self);
            }
        }

        impl ::protobuf::Message for $message {
            fn compute_size(&self) -> u32 {
                ::prost::Message::encoded_len(self) as u32
            }
            fn get_cached_size(&self) -> u32 {
                ::prost::Message::encoded_len(self) as u32
            }
            fn as_any(&self) -> &dyn ::std::any::Any {
                self
            }
            fn descriptor(&self) -> &'static ::protobuf::reflect::MessageDescriptor {
                unreachable!("the raft crate does not use descriptors")
            }
            fn new() -> Self {
                Self::default()
            }
            fn default_instance() -> &'static Self {
                static INSTANCE: ::std::sync::LazyLock<$message> =
                    ::std::sync::LazyLock::new($message::default);
                &INSTANCE
            }
            fn is_initialized(&self) -> bool {
                true
            }
            fn write_to_with_cached_sizes(
                &self,
                _: &mut ::protobuf::CodedOutputStream<'_>,
            ) -> ::protobuf::ProtobufResult<()> {
                unreachable!("only prost encodes")
            }
            fn merge_from(
                &mut self,
                _: &mut ::protobuf::CodedInputStream<'_>,
            ) -> ::protobuf::ProtobufResult<()> {
                unreachable!("only prost decodes")
            }
            fn get_unknown_fields(&self) -> &::protobuf::UnknownFields {
                unreachable!("the raft crate does not use unknown fields")
            }
            fn mut_unknown_fields(&mut self) -> &mut ::protobuf::UnknownFields {
                unreachable!("the raft crate does not use unknown fields")
            }
            fn write_to_bytes(&self) -> ::protobuf::ProtobufResult<Vec<u8>> {
                Ok(::prost::Message::encode_to_vec(self))
            }
            fn merge_from_bytes(&mut self, bytes: &[u8]) -> ::protobuf::ProtobufResult<()> {
                let error = ::protobuf::error::WireError::Other;
                ::prost::Message::merge(self, bytes)
                    .map_err(|_| ::protobuf::ProtobufError::WireError(error))
            }
        }
    };
    (@copy $field:ident: $type:ty => $get:ident $set:ident) => {
        pub fn $get(&self) -> $type {
            self.$field
        }
        pub fn $set(&mut self, value: $type) {
            self.$field = value;
        }
    };
    // prost's derive provides the setter.
    (@enumeration $field:ident: $type:ty => $get:ident) => {
        /// The zero variant if the number is unknown.
        pub fn $get(&self) -> $type {
            <$type>::try_from(self.$field).unwrap_or_default()
        }
    };
    (@bytes $field:ident => $get:ident $take:ident) => {
        pub fn $get(&self) -> &[u8] {
            &self.$field
        }
        pub fn $take(&mut self) -> Bytes {
            ::std::mem::take(&mut self.$field)
        }
    };
    (@list $field:ident: $type:ty => $get:ident $set:ident $change:ident $take:ident) => {
        pub fn $get(&self) -> &[$type] {
            &self.$field
        }
        pub fn $set(&mut self, value: Vec<$type>) {
            self.$field = value;
        }
        pub fn $change(&mut self) -> &mut Vec<$type> {
            &mut self.$field
        }
        pub fn $take(&mut self) -> Vec<$type> {
            ::std::mem::take(&mut self.$field)
        }
    };
    (@message $field:ident: $type:ty => $get:ident $set:ident $change:ident $take:ident) => {
        pub fn $get(&self) -> &$type {
            self.$field.as_ref().unwrap_or_else(|| <$type>::default_ref())
        }
        pub fn $set(&mut self, value: $type) {
            self.$field = Some(value);
        }
        pub fn $change(&mut self) -> &mut $type {
            self.$field.get_or_insert_default()
        }
        pub fn $take(&mut self) -> $type {
            self.$field.take().unwrap_or_default()
        }
    };
}

accessors!(Entry {
    enumeration entry_type: EntryType => get_entry_type;
    copy term: u64 => get_term set_term;
    copy index: u64 => get_index set_index;
    bytes data => get_data take_data;
});
accessors!(SnapshotMetadata {
    message conf_state: ConfState => get_conf_state set_conf_state mut_conf_state take_conf_state;
});
accessors!(Snapshot {
    bytes data => get_data take_data;
    message metadata: SnapshotMetadata => get_metadata set_metadata mut_metadata take_metadata;
});
accessors!(Message {
    enumeration msg_type: MessageType => get_msg_type;
    copy index: u64 => get_index set_index;
    list entries: Entry => get_entries set_entries mut_entries take_entries;
    copy commit: u64 => get_commit set_commit;
    message snapshot: Snapshot => get_snapshot set_snapshot mut_snapshot take_snapshot;
    bytes context => get_context take_context;
});
accessors!(HardState {});
accessors!(ConfState {
    list voters: u64 => get_voters set_voters mut_voters take_voters;
    list learners: u64 => get_learners set_learners mut_learners take_learners;
    list voters_outgoing: u64 => get_voters_outgoing set_voters_outgoing mut_voters_outgoing take_voters_outgoing;
    list learners_next: u64 => get_learners_next set_learners_next mut_learners_next take_learners_next;
});
accessors!(ConfChange {
    enumeration change_type: ConfChangeType => get_change_type;
});
accessors!(ConfChangeSingle {
    enumeration change_type: ConfChangeType => get_change_type;
});
accessors!(ConfChangeV2 {
    enumeration transition: ConfChangeTransition => get_transition;
});
