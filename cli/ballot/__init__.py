"""``gossamer ballot``: speakers compare the answers of two models blindly, on a page that works offline."""
