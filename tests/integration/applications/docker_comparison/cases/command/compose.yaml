# The image "arguments" prints its arguments. Its ENTRYPOINT ends with "entry", and its CMD is "default".
services:
  text: {image: registry.test/arguments, command: 'one "two words" ''$$HOME'' a\ b ""'}
  entrypoint: {image: registry.test/arguments, entrypoint: /bin/arguments other}
  empty: {image: registry.test/arguments, command: []}
  cleared: {image: registry.test/arguments, entrypoint: "", command: [/bin/arguments, alone]}
