"""What differs between Linux, macOS and Windows. Each module gives one topic the same interface on all three.

The modules test ``sys.platform`` directly, so that ``mypy --platform win32`` checks their Windows branches.
"""
