services:
  mapping:
    image: registry.test/probe
    environment:
      TEXT: two  words
      EMPTY: ""
      UNSET:
      NUMBER: 8080
      SWITCH: "true"
      LINES: "first\nsecond"
      QUOTES: it's "quoted" \ $$HOME
      UNICODE: Grüße
      PADDED: " padded "
      FROM_IMAGE: replaced
      dotted.name: dots
    command:
      - |
        variables TEXT EMPTY UNSET NUMBER SWITCH LINES QUOTES UNICODE PADDED FROM_IMAGE
        see dotted.name sh -c 'tr "\0" "\n" < /proc/1/environ | grep ^dotted'
  list:
    image: registry.test/probe
    environment: [EQUALS=a=b, 'QUOTED="kept"', FROM_IMAGE=]
    command: [variables EQUALS QUOTED FROM_IMAGE]
