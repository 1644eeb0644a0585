"""The program version that users and peers see."""

VERSION = "0.6.0"
