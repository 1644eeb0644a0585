"""The program version that users and peers see."""

VERSION = "0.10.0"
