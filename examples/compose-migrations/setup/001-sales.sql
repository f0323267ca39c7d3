CREATE TABLE sales (item text NOT NULL);
