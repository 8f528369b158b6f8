services:
  app:
    image: registry.test/probe
    environment:
      NESTED_SET: ${PASSWORD:-${FALLBACK}}
      NESTED_UNSET: ${MISSING:-${FALLBACK}}
      ALTERNATIVE: ${PASSWORD:+has one}
      EMPTY_DEFAULT: ${EMPTY:-default}/${EMPTY-default}
      BARE: $PASSWORD/x
      ESCAPED: $${PASSWORD}
      DERIVED: ${URL}
      HASH: ${HASH}
      PASSWORD:
    command: [variables NESTED_SET NESTED_UNSET ALTERNATIVE EMPTY_DEFAULT BARE ESCAPED DERIVED HASH PASSWORD]
