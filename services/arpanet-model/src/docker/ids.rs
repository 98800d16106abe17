//! The texts that identify a container. Each has a borrowed and an owned type, like `Path` and `PathBuf`.
//!
//! The types validate nothing, and are printed, ordered and serialized as their text.
#![allow(
    missing_debug_implementations,
    reason = "`RefCastCustom` adds a hidden type"
)]

use std::borrow::Borrow;
use std::ops::Deref;

use derive_more::{Debug, Display};
use ref_cast::{RefCastCustom, ref_cast_custom};
use serde::{Deserialize, Serialize};

/// Declares a borrowed type and its owned form.
macro_rules! identifier {
    ($(#[$doc:meta])* $name:ident, $owned:ident) => {
        $(#[$doc])*
        #[derive(Debug, Display, PartialEq, Eq, PartialOrd, Ord, Serialize, RefCastCustom)]
        #[debug("{_0:?}")]
        #[serde(transparent)]
        #[repr(transparent)]
        pub struct $name(str);

        #[doc = concat!("An owned [`", stringify!($name), "`].")]
        #[derive(Debug, Display, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
        #[debug("{_0:?}")]
        #[serde(transparent)]
        pub struct $owned(pub String);

        impl $name {
            #[ref_cast_custom]
            pub const fn new(text: &str) -> &Self;
            pub const fn as_str(&self) -> &str { &self.0 }
        }
        impl ToOwned for $name {
            type Owned = $owned;
            fn to_owned(&self) -> $owned { $owned(self.0.to_owned()) }
        }
        impl Deref for $owned {
            type Target = $name;
            fn deref(&self) -> &$name { $name::new(&self.0) }
        }
        impl Borrow<$name> for $owned {
            fn borrow(&self) -> &$name { self }
        }
        impl AsRef<str> for $owned {
            fn as_ref(&self) -> &str { &self.0 }
        }
        impl From<&$name> for $owned {
            fn from(other: &$name) -> Self { other.to_owned() }
        }
        impl From<&$owned> for $owned {
            fn from(other: &$owned) -> Self { other.clone() }
        }
        impl PartialEq<$name> for $owned {
            fn eq(&self, other: &$name) -> bool { self.0 == other.0 }
        }
        impl PartialEq<&$name> for $owned {
            fn eq(&self, other: &&$name) -> bool { self.0 == other.0 }
        }
        impl PartialEq<$owned> for &$name {
            fn eq(&self, other: &$owned) -> bool { self.0 == other.0 }
        }
    };
}

/// Same as `identifier`, for a type that engines accept as a *reference*. A client's reference is a `str`, because it can also be the start of an id.
macro_rules! reference {
    ($(#[$doc:meta])* $name:ident, $owned:ident) => {
        identifier!($(#[$doc])* $name, $owned);

        impl Deref for $name {
            type Target = str;
            fn deref(&self) -> &str { &self.0 }
        }
        impl PartialEq<str> for $name {
            fn eq(&self, other: &str) -> bool { self.0 == *other }
        }
        impl PartialEq<&str> for $owned {
            fn eq(&self, other: &&str) -> bool { self.0 == *other }
        }
    };
}

reference! {
    /// The whole id that an engine has given to a container.
    ContainerId, ContainerIdBuf
}

reference! {
    /// The name of a container or a replica, without a slash. Engines accept more names than [`arpanet_core::ContainerName`] does.
    ContainerName, ContainerNameBuf
}

identifier! {
    /// The [key](crate::model::AnyContainer::key) of a container. Engines do not accept it as a reference, so it does not dereference to `str`.
    ContainerKey, ContainerKeyBuf
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn prints_and_serializes_as_the_text() {
        let id = ContainerId::new("0123456789abcdef");
        let owned: ContainerIdBuf = serde_json::from_value(json!(id)).unwrap();
        assert_eq!(json!(owned), "0123456789abcdef");
        assert_eq!(format!("{id:.4} {owned:.4}"), "0123 0123");
        assert_eq!(format!("{id:?}"), format!("{:?}", id.as_str()));
        assert_eq!(format!("{owned:?}"), format!("{id:?}"));
    }
}
