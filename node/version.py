"""The program version that users and peers see."""

VERSION = "0.9.0"
