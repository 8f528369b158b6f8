services:
  app:
    environment: {OVERRIDDEN: override}
