//! The macro for enums that are serialized as JSON strings.

/// Declares enums with an extra variant `Other`, so that a value from a later release does not fail the decoding of a
/// whole response.
macro_rules! enums {
    ($($(#[doc = $doc:literal])+ pub enum $name:ident { $($variants:tt)* })*) => {$(
        $(#[doc = $doc])+
        #[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
        #[cfg_attr(any(test, not(feature = "exhaustive")), derive(utoipa::ToSchema))]
        #[serde(rename_all = "snake_case")]
        #[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
        pub enum $name {
            $($variants)*
            /// A value that this release does not recognize. A server never sends or accepts it.
            #[default]
            #[serde(other)]
            Other,
        }

        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                serde::Serialize::serialize(self, f)
            }
        }
    )*};
}
