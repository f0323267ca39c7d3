services:
  web:
    environment:
      VAT: "7"
