//! Enums whose variants each have a fixed word, in which they are shown, sent or stored.

/// Declares an enum with the word of each variant beside it, as in `Up = "up",`. The enum gets `ALL`, `as_str`,
/// `from_word`, and a `Display` that writes the word.
#[macro_export]
macro_rules! spelled {
    (
        $(#[$attribute:meta])*
        $visibility:vis enum $name:ident {
            $($(#[$variant_attribute:meta])* $variant:ident = $word:literal,)*
        }
    ) => {
        $(#[$attribute])*
        $visibility enum $name {
            $($(#[$variant_attribute])* $variant,)*
        }

        #[allow(dead_code, reason = "few enums need all of these")]
        impl $name {
            /// All variants, in the order of their declaration.
            $visibility const ALL: [$name; [$($word),*].len()] = [$(Self::$variant),*];

            /// Returns the variant's word.
            $visibility const fn as_str(self) -> &'static str {
                match self { $(Self::$variant => $word,)* }
            }

            /// Returns the variant that has this word.
            $visibility fn from_word(word: &str) -> Option<Self> {
                Self::ALL.into_iter().find(|variant| variant.as_str() == word)
            }
        }

        impl ::std::fmt::Display for $name {
            fn fmt(&self, f: &mut ::std::fmt::Formatter<'_>) -> ::std::fmt::Result {
                f.write_str(self.as_str())
            }
        }
    };
}
