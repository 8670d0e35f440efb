//! Lists a component's configuration keys by introspecting its `Deserialize` implementation. Pure.

use serde::{
    Deserializer,
    de::{DeserializeOwned, Error as _, Visitor, value::Error},
    forward_to_deserialize_any,
};

/// Returns the configuration keys of `T`; empty if it is not a struct.
pub(super) fn field_names<T: DeserializeOwned>() -> &'static [&'static str] {
    let mut keys: &'static [&'static str] = &[];
    // `FieldRecorder` always fails, but only after it has recorded the struct's field names.
    drop(T::deserialize(FieldRecorder(&mut keys)));
    keys
}

/// A fake serde deserializer that records a configuration struct's field names, to list its keys.
struct FieldRecorder<'a>(&'a mut &'static [&'static str]);

impl<'de> Deserializer<'de> for FieldRecorder<'_> {
    type Error = Error;

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        fields: &'static [&'static str],
        _: V,
    ) -> Result<V::Value, Error> {
        *self.0 = fields;
        Err(Error::custom("only the field names are recorded"))
    }

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Error> {
        Err(Error::custom("not a struct"))
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf option unit unit_struct
        newtype_struct seq tuple tuple_struct map enum identifier ignored_any
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_daemon_names_its_keys() {
        assert!(field_names::<pflex_mdm::daemon::MdmConfigFile>().contains(&"listen_api"));
        assert!(field_names::<pflex_sds::daemon::ConfigFile>().contains(&"device"));
        let sdc = field_names::<pflex_sdc::daemon::ConfigFile>();
        assert!(sdc.contains(&"io_deadline_s") && !sdc.contains(&"port"));
        assert!(field_names::<String>().is_empty());
    }
}
