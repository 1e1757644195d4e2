//! [`Fence`] as a SQL parameter and column value. Postgres and SQLite only have signed 64-bit integers.

use crate::{Error, ErrorKind, Fence, Result};

pub(crate) fn to_bigint(fence: Fence) -> Result<i64> {
    i64::try_from(fence).map_err(|_| {
        Error::new(ErrorKind::Invalid, format!("invalid fence {fence}: it is too large to have come from a store"))
    })
}

fn from_bigint(number: i64) -> Result<Fence> {
    Fence::try_from(number).map_err(|_| {
        Error::new(ErrorKind::Invalid, format!("invalid fence {number}: fencing tokens are never negative"))
    })
}

#[cfg(feature = "tokio-postgres")]
mod for_tokio_postgres {
    use bytes::BytesMut;
    use tokio_postgres::types::{FromSql, IsNull, ToSql, Type, accepts, to_sql_checked};

    use super::{from_bigint, to_bigint};
    use crate::Fence;

    type BoxError = Box<dyn std::error::Error + Send + Sync>;

    impl ToSql for Fence {
        fn to_sql(&self, sql_type: &Type, out: &mut BytesMut) -> Result<IsNull, BoxError> {
            to_bigint(*self)?.to_sql(sql_type, out)
        }

        accepts!(INT8);
        to_sql_checked!();
    }

    impl FromSql<'_> for Fence {
        fn from_sql(sql_type: &Type, raw: &[u8]) -> Result<Self, BoxError> {
            Ok(from_bigint(i64::from_sql(sql_type, raw)?)?)
        }

        accepts!(INT8);
    }
}

#[cfg(feature = "sqlx")]
mod for_sqlx {
    use sqlx_core::decode::Decode;
    use sqlx_core::encode::{Encode, IsNull};
    use sqlx_core::error::BoxDynError;
    use sqlx_core::types::Type;
    use sqlx_postgres::{PgArgumentBuffer, PgHasArrayType, PgTypeInfo, PgValueRef, Postgres};

    use super::{from_bigint, to_bigint};
    use crate::Fence;

    impl Type<Postgres> for Fence {
        fn type_info() -> PgTypeInfo {
            <i64 as Type<Postgres>>::type_info()
        }
    }

    impl PgHasArrayType for Fence {
        fn array_type_info() -> PgTypeInfo {
            <i64 as PgHasArrayType>::array_type_info()
        }
    }

    impl Encode<'_, Postgres> for Fence {
        fn encode_by_ref(&self, buffer: &mut PgArgumentBuffer) -> Result<IsNull, BoxDynError> {
            <i64 as Encode<Postgres>>::encode(to_bigint(*self)?, buffer)
        }
    }

    impl Decode<'_, Postgres> for Fence {
        fn decode(value: PgValueRef<'_>) -> Result<Self, BoxDynError> {
            Ok(from_bigint(<i64 as Decode<Postgres>>::decode(value)?)?)
        }
    }
}

#[cfg(feature = "rusqlite")]
mod for_rusqlite {
    use rusqlite::types::{Assign, FromSql, FromSqlError, FromSqlResult, ToSql, ValueRef};

    use super::{from_bigint, to_bigint};
    use crate::Fence;

    impl ToSql for Fence {
        fn to_sql(&self, parameter: Assign<'_>) -> rusqlite::Result<()> {
            let number = to_bigint(*self).map_err(|error| rusqlite::Error::ToSqlConversionFailure(error.into()))?;
            parameter.assign_int(number)
        }
    }

    impl FromSql for Fence {
        fn column_result(value: ValueRef<'_>) -> FromSqlResult<Self> {
            from_bigint(value.as_i64()?).map_err(|error| FromSqlError::Other(error.into()))
        }
    }
}
