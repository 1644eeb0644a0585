"""The program version that users and peers see."""

VERSION = "0.5.0"
